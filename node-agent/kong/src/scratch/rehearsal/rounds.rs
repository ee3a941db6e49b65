//! Decides in which order a rehearsal sends its requests to one Kong, and when it gives up.
//!
//! 1. The *rounds*, each of which sends every request once.
//! 2. The *bypasses*. If another plugin than the tested one has answered a request, as `key-auth`
//!    does without a key, the request is sent again with that plugin turned off.
//! 3. The *repeats* of requests that the two releases seem to treat differently. They show whether
//!    the former release's own answers vary.
//!
//! A hang, a crash or the time limit ends the run early. The rounds come first, because only their
//! results can stop an upgrade.

use std::collections::BTreeSet;
use std::time::Duration;

use kctl_rehearsal::plan::Request;
use kctl_rehearsal::run::{Bypass, Exchange, Run};
use tokio::time::Instant;

use super::kong::RehearsalKong;

/// The time in which the requests of rounds and bypasses may begin.
const ROUNDS_LIMIT: Duration = Duration::from_secs(15);
const MAX_REPEATS: usize = 100;
/// The repeats get this much time of their own afterwards.
const REPEATS_LIMIT: Duration = Duration::from_secs(1);
/// How many other plugins a request may skip to reach the tested one and the upstream.
const MAX_SKIPPED: usize = 4;
static SKIP_NO_PLUGINS: BTreeSet<String> = BTreeSet::new();

/// Kong hangs or has crashed, or the time is up.
struct EndedEarly;

/// What to send to one Kong.
pub struct Schedule<'a> {
    requests: &'a [Request],
    rounds: usize,
    /// Positions in `requests`.
    repeats: Vec<usize>,
}

impl<'a> Schedule<'a> {
    pub fn new(requests: &'a [Request], rounds: usize) -> Self {
        Self {
            requests,
            rounds,
            repeats: Vec::new(),
        }
    }

    /// The same schedule, with repeats of the requests at these positions. They take turns until
    /// there are [`MAX_REPEATS`].
    pub fn repeating(&self, suspects: &BTreeSet<usize>) -> Self {
        Self {
            repeats: suspects.iter().copied().cycle().take(MAX_REPEATS).collect(),
            ..*self
        }
    }

    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    pub async fn send_to(&self, kong: &mut RehearsalKong) -> Run {
        let mut run = Run::default();
        // The *background* is what plugins do outside of requests, as in `init_worker`.
        kong.record_background(&mut run).await;
        run.start_log = kong.take_log();

        let mut sender = Sender {
            kong,
            deadline: Instant::now() + ROUNDS_LIMIT,
        };
        if self
            .send_rounds_and_bypasses(&mut sender, &mut run)
            .await
            .is_ok()
        {
            sender.deadline = Instant::now() + REPEATS_LIMIT;
            // The run keeps the repeats that fit into the time.
            let _ended_early = self.send_repeats(&mut sender, &mut run).await;
        }
        if kong.is_responsive {
            // Timers may have run meanwhile.
            kong.record_background(&mut run).await;
        }
        run
    }

    async fn send_rounds_and_bypasses(
        &self,
        sender: &mut Sender<'_>,
        run: &mut Run,
    ) -> Result<(), EndedEarly> {
        for index in self.order_rounds() {
            let exchange = sender.send(&self.requests[index], &SKIP_NO_PLUGINS).await?;
            run.exchanges.entry(index).or_default().push(exchange);
        }

        for (index, exchanges) in &mut run.exchanges {
            for exchange in exchanges {
                sender.add_bypass(&self.requests[*index], exchange).await?;
            }
        }
        Ok(())
    }

    /// The positions of the requests of all rounds. Requests that kctl authenticates as a consumer
    /// come last: a difference in them only warns, so they matter least if time runs out.
    fn order_rounds(&self) -> Vec<usize> {
        let (anonymous, of_consumers): (Vec<usize>, Vec<usize>) = (0..self.requests.len())
            .partition(|index| self.requests[*index].consumer_id().is_none());
        [
            anonymous.repeat(self.rounds),
            of_consumers.repeat(self.rounds),
        ]
        .concat()
    }

    async fn send_repeats(&self, sender: &mut Sender<'_>, run: &mut Run) -> Result<(), EndedEarly> {
        for index in &self.repeats {
            let request = &self.requests[*index];
            let mut exchange = sender.send(request, &SKIP_NO_PLUGINS).await?;
            sender.add_bypass(request, &mut exchange).await?;
            run.exchanges.entry(*index).or_default().push(exchange);
        }
        Ok(())
    }
}

/// Sends requests until a hang, a crash or the deadline.
struct Sender<'a> {
    kong: &'a mut RehearsalKong,
    deadline: Instant,
}

impl Sender<'_> {
    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    async fn send(
        &mut self,
        request: &Request,
        skip: &BTreeSet<String>,
    ) -> Result<Exchange, EndedEarly> {
        if !self.kong.is_responsive || Instant::now() > self.deadline {
            return Err(EndedEarly);
        }
        Ok(self.kong.send(request, skip).await)
    }

    /// As long as another plugin answers the request, sends it again without that plugin.
    async fn add_bypass(
        &mut self,
        request: &Request,
        exchange: &mut Exchange,
    ) -> Result<(), EndedEarly> {
        let mut skipped = BTreeSet::new();
        let mut last_retry: Option<Exchange> = None;
        while skipped.len() < MAX_SKIPPED {
            let latest = last_retry.as_ref().unwrap_or(exchange);
            let Some(plugin) = latest.answered_by() else {
                break;
            };
            if plugin == request.plugin.as_str() || skipped.contains(plugin) {
                break;
            }
            skipped.insert(plugin.to_owned());
            last_retry = Some(self.send(request, &skipped).await?);
        }
        exchange.bypass = last_retry.map(|exchange| Box::new(Bypass { skipped, exchange }));
        Ok(())
    }
}
