//! Reports to a webhook the operations that end or stall, and the changes that kctl undoes later.
//!
//! Every member sees each event, and the leader of that moment posts it. The replicated state does
//! not record deliveries, so an event is lost if that member dies first.

mod delivery;
mod event;
mod stalls;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kctl_protocol::fault::Fault;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1::StatusView;
use kctl_protocol::time::Timestamp;
use kctl_raft::Consensus;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::config::webhook::WebhookConfig;
use crate::metrics::WebhookCounters;
use crate::milestones::{self, Milestone};
use crate::status_publisher::StatusPublisher;
use delivery::Receiver;
use event::Event;
use stalls::Stalls;

/// Most events that wait for delivery.
const QUEUE_CAPACITY: usize = 256;
/// Interval of the search for stalled operations.
const TICK: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Webhook {
    /// The HTTP endpoint that gets the events.
    receiver: Receiver,
    stalled_after: Duration,
}

impl Webhook {
    /// Reads the files that `config` names.
    ///
    /// # Errors
    /// `CONFIG_INVALID`.
    pub fn open(config: &WebhookConfig) -> Result<Self, Fault> {
        Ok(Self {
            receiver: Receiver::new(config.url()?, config.headers()?)?,
            stalled_after: config.stalled_after()?,
        })
    }

    /// Reports events until `shutdown`, and then returns once the queue is empty.
    pub async fn run(
        self,
        publisher: StatusPublisher,
        views: watch::Receiver<Arc<StatusView>>,
        counters: WebhookCounters,
        shutdown: CancellationToken,
    ) {
        let (queue, events) = mpsc::channel(QUEUE_CAPACITY);
        tokio::join!(
            self.produce_events(queue, &publisher, &views, &counters, &shutdown),
            self.deliver_events(events, &counters),
        );
    }

    /// Fills the queue until `shutdown`. Returning closes the queue, which lets the delivery end.
    async fn produce_events(
        &self,
        queue: mpsc::Sender<Event>,
        publisher: &StatusPublisher,
        views: &watch::Receiver<Arc<StatusView>>,
        counters: &WebhookCounters,
        shutdown: &CancellationToken,
    ) {
        let enqueue = |event: Event| {
            if let Err(full) = queue.try_send(event) {
                record_drop(counters, &full.into_inner(), "too many events are waiting");
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = watch_ends(publisher, enqueue) => {}
            () = self.watch_stalls(&publisher.consensus, views, enqueue) => {}
            () = watch_undos(&publisher.consensus, views, enqueue) => {}
        }
    }

    async fn deliver_events(&self, mut events: mpsc::Receiver<Event>, counters: &WebhookCounters) {
        while let Some(event) = events.recv().await {
            match self.receiver.deliver(&event).await {
                Ok(()) => {
                    counters.delivered().inc();
                }
                Err(why) => record_drop(counters, &event, &why),
            }
        }
    }

    /// Enqueues an event for each operation that makes no progress for too long, except dry runs.
    async fn watch_stalls(
        &self,
        consensus: &Consensus,
        views: &watch::Receiver<Arc<StatusView>>,
        enqueue: impl Fn(Event),
    ) {
        let mut stalls = Stalls::new(self.stalled_after);
        loop {
            tokio::time::sleep(TICK).await;
            let view = views.borrow().clone();
            let now = Timestamp::now();
            // Followers track stalls too, so that a new leader does not report them again.
            for (operation, since) in stalls.newly_overdue(&view.operations, now) {
                if is_elected(consensus) && !operation.is_rehearsal_only() {
                    enqueue(Event::stalled(operation, since, now));
                }
            }
        }
    }
}

fn record_drop(counters: &WebhookCounters, event: &Event, why: &str) {
    tracing::warn!(event = event.id, why, "the webhook did not get an event");
    counters.dropped().inc();
}

/// Enqueues an event for each operation that ends while this member leads.
async fn watch_ends(publisher: &StatusPublisher, enqueue: impl Fn(Event)) {
    // `follow` calls back with the state locked, and building a view locks it too. So the callback
    // only sends the id, and `reporting` builds the view.
    let (ended, mut ids) = mpsc::unbounded_channel::<OperationId>();
    let following = milestones::follow(&publisher.consensus, move |operation, milestone| {
        if matches!(milestone, Milestone::Ended) {
            let _closed = ended.send(operation.id.clone());
        }
    });
    let reporting = async {
        while let Some(id) = ids.recv().await {
            if !is_elected(&publisher.consensus) {
                continue;
            }
            let view = publisher.view(|sources| {
                let operation = sources.state.operations.get(&id)?;
                // An outline can list the results of one node. The event needs none.
                let listed_node = None;
                Some(sources.operation_outline(operation, listed_node))
            });
            if let Some(view) = view {
                enqueue(Event::ended(&view));
            }
        }
    };
    tokio::join!(following, reporting);
}

/// Enqueues an event for each undo that kctl has begun by itself, once it has ended.
async fn watch_undos(
    consensus: &Consensus,
    views: &watch::Receiver<Arc<StatusView>>,
    enqueue: impl Fn(Event),
) {
    let started_at = Timestamp::now().to_proto();
    let mut known = BTreeSet::new();
    loop {
        tokio::time::sleep(TICK).await;
        let view = views.borrow().clone();
        for undo in view
            .changes
            .iter()
            .filter(|change| change.unanswered && !change.is_running())
        {
            let is_new = undo
                .created_at
                .is_some_and(|at| at.seconds >= started_at.seconds);
            // Followers note them too, so that a new leader does not report them again.
            if is_new && known.insert((undo.group.clone(), undo.id)) && is_elected(consensus) {
                enqueue(Event::undone(undo));
            }
        }
    }
}

/// Whether this member won the last election, even if no quorum has confirmed it yet. A new leader
/// applies its predecessor's last entries before that confirmation, and must report the operations
/// that end in them.
fn is_elected(consensus: &Consensus) -> bool {
    consensus.watch_leadership().borrow().leader == Some(consensus.id())
}
