//! Sends requests to one Kong of a rehearsal, and records each with its result, as an exchange.
//!
//! Another plugin may answer a request before the tested one runs, such as with a 401. The request
//! is then sent again without that plugin, and its exchange keeps this retry as its bypass.

use std::collections::BTreeSet;
use std::time::Duration;

use kctl_rehearsal::plan::{PlannedRequest, RehearsalPlan};
use kctl_rehearsal::run::{Bypass, EarlyEnd, Exchange, Run};
use tokio::time::Instant;

use super::kong::RehearsalKong;

/// How many other plugins a request may skip to reach the tested one and the upstream.
const MAX_SKIPPED: usize = 4;
static SKIP_NO_PLUGINS: BTreeSet<String> = BTreeSet::new();

/// The moment after which no request begins.
#[derive(Clone, Copy)]
pub struct Deadline(Instant);

#[expect(clippy::disallowed_methods, reason = "it reads the clock")]
impl Deadline {
    pub fn after(limit: Duration) -> Self {
        Self(Instant::now() + limit)
    }

    pub fn has_passed(self) -> bool {
        Instant::now() > self.0
    }
}

pub struct RunRecorder {
    /// `None` once it has stopped. Boxed, because many futures hold a recorder.
    kong: Option<Box<RehearsalKong>>,
    pub run: Run,
}

impl RunRecorder {
    pub async fn begin(kong: RehearsalKong) -> Self {
        let mut kong = Box::new(kong);
        let mut run = Run::default();
        kong.record_background(&mut run).await;
        run.start_log = kong.take_log();
        Self {
            kong: Some(kong),
            run,
        }
    }

    pub fn is_running(&self) -> bool {
        self.kong.is_some()
    }

    /// Whether the last request has hung or crashed.
    pub fn has_broken_down(&self) -> bool {
        self.kong.as_ref().is_some_and(|kong| !kong.is_responsive)
    }

    /// Records what timers have done since the start.
    pub async fn update_background(&mut self) {
        if let Some(kong) = &self.kong
            && kong.is_responsive
        {
            kong.record_background(&mut self.run).await;
        }
    }

    pub async fn stop(&mut self) {
        if let Some(kong) = self.kong.take() {
            kong.stop().await;
        }
    }

    /// Takes the Kong out of this recorder and reloads it, so that another run can use it with
    /// empty caches. Returns `None` if the caller has to start a new Kong instead.
    pub async fn renew_kong(&mut self) -> Option<RehearsalKong> {
        self.kong.take()?.renew().await
    }

    /// Sends the request at `index` in the plan, as often in a row as the plan says.
    pub async fn send(
        &mut self,
        plan: &RehearsalPlan,
        index: usize,
        deadline: Deadline,
    ) -> Result<(), EarlyEnd> {
        let kong = self.kong.as_deref_mut().ok_or(EarlyEnd::HangOrCrash)?;
        let request = &plan.requests[index];
        for _ in 0..request.times() {
            let exchange = send_in_time(kong, plan, request, &SKIP_NO_PLUGINS, deadline).await?;
            self.run.exchanges.entry(index).or_default().push(exchange);
        }
        Ok(())
    }

    pub async fn send_with_bypass(
        &mut self,
        plan: &RehearsalPlan,
        index: usize,
        deadline: Deadline,
    ) -> Result<(), EarlyEnd> {
        self.send(plan, index, deadline).await?;
        self.add_bypasses(plan, index, deadline).await
    }

    /// Adds the missing bypasses to the exchanges of the request at `index` in the plan.
    pub async fn add_bypasses(
        &mut self,
        plan: &RehearsalPlan,
        index: usize,
        deadline: Deadline,
    ) -> Result<(), EarlyEnd> {
        let kong = self.kong.as_deref_mut().ok_or(EarlyEnd::HangOrCrash)?;
        let request = &plan.requests[index];
        // Two kinds of request get no bypass. A series repeats a request to exceed a plugin's
        // limit, and a retry would change the count. And if the plan also sends the request with
        // credentials, that copy already gets past the authentication plugin.
        if request.series().is_some() || plan.is_also_sent_with_credentials(index) {
            return Ok(());
        }
        for exchange in self.run.exchanges.get_mut(&index).into_iter().flatten() {
            if exchange.lacks_bypass(request.plugin.as_str()) {
                add_bypass(kong, plan, request, exchange, deadline).await?;
            }
        }
        Ok(())
    }
}

async fn send_in_time(
    kong: &mut RehearsalKong,
    plan: &RehearsalPlan,
    request: &PlannedRequest,
    skip: &BTreeSet<String>,
    deadline: Deadline,
) -> Result<Exchange, EarlyEnd> {
    if !kong.is_responsive {
        return Err(EarlyEnd::HangOrCrash);
    }
    if deadline.has_passed() {
        return Err(EarlyEnd::TimeLimit);
    }
    Ok(kong.send(plan, request, skip).await)
}

/// As long as another plugin answers the request, sends it again without that plugin.
async fn add_bypass(
    kong: &mut RehearsalKong,
    plan: &RehearsalPlan,
    request: &PlannedRequest,
    exchange: &mut Exchange,
    deadline: Deadline,
) -> Result<(), EarlyEnd> {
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
        last_retry = Some(send_in_time(kong, plan, request, &skipped, deadline).await?);
    }
    exchange.bypass = last_retry.map(|exchange| Box::new(Bypass { skipped, exchange }));
    Ok(())
}
