//! Decides which requests a run sends, in which order, and when it gives up.

use std::collections::BTreeSet;
use std::time::Duration;

use kctl_rehearsal::plan::Request;
use kctl_rehearsal::run::{Bypass, Exchange, Run};
use tokio::time::Instant;

use super::kong::RehearsalKong;

/// A run begins no request after this time.
const RUN_LIMIT: Duration = Duration::from_secs(15);
/// Further requests that show whether the former release decides by chance.
const MAX_REPEATS: usize = 100;
const REPEATS_LIMIT: Duration = Duration::from_secs(1);
/// How many other plugins a request may skip to reach the tested one and the upstream.
const MAX_SKIPPED: usize = 4;

/// Requests are named by their position.
pub struct Schedule<'a> {
    requests: &'a [Request],
    rounds: usize,
    /// These follow the rounds.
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

    pub fn repeating(&self, suspects: &BTreeSet<usize>) -> Self {
        Self {
            repeats: suspects.iter().copied().cycle().take(MAX_REPEATS).collect(),
            ..*self
        }
    }

    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    pub async fn send_to(&self, kong: &mut RehearsalKong) -> Run {
        let mut run = Run::default();
        kong.record_background(&mut run).await;
        run.start_log = kong.take_log();

        let mut sender = Sender {
            kong,
            deadline: Instant::now() + RUN_LIMIT,
        };
        if self.send_rounds(&mut sender, &mut run).await.is_some() {
            sender.deadline = Instant::now() + REPEATS_LIMIT;
            self.send_repeats(&mut sender, &mut run).await;
        }
        if kong.is_fit {
            // Timers may have run meanwhile.
            kong.record_background(&mut run).await;
        }
        run
    }

    /// Returns `None` if the run ends early. So the requests that can only warn come last: those
    /// of consumers, and bypasses.
    async fn send_rounds(&self, sender: &mut Sender<'_>, run: &mut Run) -> Option<()> {
        let mut order = Vec::from_iter(0..self.requests.len()).repeat(self.rounds);
        order.sort_by_key(|index| self.requests[*index].consumer_id().is_some());
        for index in order {
            let exchange = sender.send(&self.requests[index], &BTreeSet::new()).await?;
            run.exchanges.entry(index).or_default().push(exchange);
        }

        for (index, exchanges) in &mut run.exchanges {
            for exchange in exchanges {
                sender.add_bypass(&self.requests[*index], exchange).await?;
            }
        }
        Some(())
    }

    async fn send_repeats(&self, sender: &mut Sender<'_>, run: &mut Run) -> Option<()> {
        for index in &self.repeats {
            let request = &self.requests[*index];
            let mut exchange = sender.send(request, &BTreeSet::new()).await?;
            sender.add_bypass(request, &mut exchange).await?;
            run.exchanges.entry(*index).or_default().push(exchange);
        }
        Some(())
    }
}

/// Sends requests until a hang, a crash or the deadline. After that, its methods return `None`.
struct Sender<'a> {
    kong: &'a mut RehearsalKong,
    deadline: Instant,
}

impl Sender<'_> {
    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    async fn send(&mut self, request: &Request, skip: &BTreeSet<String>) -> Option<Exchange> {
        if !self.kong.is_fit || Instant::now() > self.deadline {
            return None;
        }
        Some(self.kong.send(request, skip).await)
    }

    /// As long as another plugin answers the request, sends it again without that plugin.
    async fn add_bypass(&mut self, request: &Request, exchange: &mut Exchange) -> Option<()> {
        let mut skipped = BTreeSet::new();
        let mut last = None;
        while let Some(plugin) = last.as_ref().unwrap_or(&*exchange).answered_by()
            && plugin != request.plugin.as_str()
            && skipped.len() < MAX_SKIPPED
            && skipped.insert(plugin.to_owned())
        {
            last = Some(self.send(request, &skipped).await?);
        }
        exchange.bypass = last.map(|exchange| Box::new(Bypass { skipped, exchange }));
        Some(())
    }
}
