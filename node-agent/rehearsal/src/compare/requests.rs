//! Compares what both releases of a plugin did with each request. kctl has *generated* most
//! requests; a *probe* is one that the user gave.
//!
//! 1. Compare the request as it was sent.
//! 2. Compare its *bypass*, if it has one. When another plugin answers first, as `key-auth` does
//!    without a key, the run repeats the request with that plugin turned off.
//! 3. Decide whether this has tested the plugin. If not, the report gets a *gap*: a line that says
//!    "not rehearsed, because …".
//!
//! Each request is sent several times. A *round* pairs what both releases did on one such occasion.

use kctl_shared::rehearsal::{DifferenceKind, Severity};

use super::findings::{Change, Findings, RequestLabel};
use super::rounds::{Judge, Judgement};
use super::upgrade::{Round, Upgrade};
use super::{needs, severity};
use crate::plan::{Request, Route};
use crate::run::Bypass;

const ENDED_EARLY: &str = "a hang, a crash or the time limit ended the rehearsal";

pub(super) fn compare(upgrade: &Upgrade<'_>, findings: &mut Findings) {
    let mut judge = Judge::new(upgrade);
    for (position, request) in upgrade.requests() {
        let comparison = Comparison::new(upgrade, position, request);
        let as_sent = comparison.compare_as_sent(&mut judge, findings);
        let bypassed = comparison.compare_bypassed(&mut judge, findings);
        if let Some(reason) = comparison.find_gap(as_sent, bypassed) {
            findings.add_gap(position, comparison.name_gap(), reason);
        }
    }
}

/// The comparison of one request.
struct Comparison<'a> {
    upgrade: &'a Upgrade<'a>,
    request: &'a Request,
    route: Option<&'a Route>,
    label: RequestLabel,
    /// Each time that both releases got the request.
    rounds: Vec<Round<'a>>,
    /// The rounds that need no bypass, or have it. A hang or the time limit can prevent a bypass.
    finished_rounds: Vec<Round<'a>>,
}

impl<'a> Comparison<'a> {
    fn new(upgrade: &'a Upgrade<'a>, position: usize, request: &'a Request) -> Self {
        let route = find_route(upgrade, position, request);
        let label = RequestLabel {
            position,
            route: name_route(route),
            request: name_request(request),
        };
        let rounds = upgrade.rounds_of(position);
        let mut finished_rounds = rounds.clone();
        finished_rounds.retain(|round| {
            !round.former.lacks_bypass(upgrade.plugin) && !round.new.lacks_bypass(upgrade.plugin)
        });
        Self {
            upgrade,
            request,
            route,
            label,
            rounds,
            finished_rounds,
        }
    }

    /// Step 1: compares what both releases did with the request while no plugin was turned off.
    fn compare_as_sent(&self, judge: &mut Judge<'_>, findings: &mut Findings) -> Judgement {
        let judgement = judge.judge(self.request, &self.rounds);
        match &judgement {
            Judgement::Compared(changes) => {
                for change in changes {
                    let change = change.clone().at_most(self.highest_severity());
                    findings.add_for_request(&self.label, change);
                }
            }
            Judgement::NotRehearsed(_) => {
                if let Some(change) = self.find_fail_open() {
                    findings.add_for_request(&self.label, change.at_most(Severity::Warning));
                }
            }
        }
        judgement
    }

    /// Only a request that a real client could make may stop the upgrade.
    fn highest_severity(&self) -> Severity {
        // The rehearsal's Kong runs without plugins whose servers kctl does not start.
        let missing_plugins = &self.upgrade.new.unserved_plugins;
        let route_lacks_plugin = self
            .route
            .is_some_and(|route| !route.plugins.is_disjoint(missing_plugins));
        // The rehearsal authenticates such a request itself, which no client can do.
        let is_consumer_without_credential = self.request.consumer_id().is_some();
        if route_lacks_plugin || is_consumer_without_credential {
            Severity::Warning
        } else {
            Severity::Failure
        }
    }

    /// Finds a plugin that now *fails open*: it cannot reach, say, its identity provider, and lets
    /// a request pass that the former release denied.
    ///
    /// The rehearsal has no network, so this may not happen in the real Kong. It still deserves a
    /// warning, because it shows what an outage would do.
    fn find_fail_open(&self) -> Option<Change> {
        let round = *self.rounds.first()?;
        let lacked_resource = needs::find_in_round(self.upgrade, round).is_some();
        let change = severity::rate(self.upgrade, self.request, round);
        let now_passes = change.kind == DifferenceKind::Opened;
        (lacked_resource && now_passes).then_some(change)
    }

    /// Step 2: compares the request's bypass; `None` if it has none. No client can turn a plugin
    /// off, so these changes only warn.
    fn compare_bypassed(
        &self,
        judge: &mut Judge<'_>,
        findings: &mut Findings,
    ) -> Option<Judgement> {
        let skipped = Vec::from_iter(self.find_bypass()?.skipped.clone()).join(", ");
        let label = RequestLabel {
            request: format!("{}, skipping {skipped}", self.label.request),
            ..self.label.clone()
        };
        let rounds: Vec<_> = self.finished_rounds.iter().map(prefer_bypass).collect();

        let judgement = judge.judge(self.request, &rounds);
        if let Judgement::Compared(changes) = &judgement {
            for change in changes {
                findings.add_for_request(&label, change.clone().at_most(Severity::Warning));
            }
        }
        Some(judgement)
    }

    fn find_bypass(&self) -> Option<&Bypass> {
        let Round { former, new } = self.finished_rounds.first()?;
        former.bypass.as_deref().or(new.bypass.as_deref())
    }

    /// Step 3: tells why the request does not count as rehearsed; `None` if it counts.
    fn find_gap(&self, as_sent: Judgement, bypassed: Option<Judgement>) -> Option<String> {
        let Some(first_round) = self.finished_rounds.first() else {
            return Some(ENDED_EARLY.into());
        };
        let reason = match bypassed {
            None => as_sent.into_gap(),
            // A probe tests its whole route, so both judgements count.
            Some(bypassed) if self.request.is_probe() => bypassed.into_gap().or(as_sent.into_gap()),
            // A generated request tests only the plugin, which the bypass has reached.
            Some(bypassed) => bypassed.into_gap(),
        };
        reason.or_else(|| self.explain_untested_plugin(prefer_bypass(first_round)))
    }

    /// Tells why neither release got to do its work. Equal results prove nothing then.
    fn explain_untested_plugin(&self, Round { former, new }: Round<'_>) -> Option<String> {
        let upgrade = self.upgrade;
        if upgrade.outcome_of(former).is_breakdown() && upgrade.outcome_of(new).is_breakdown() {
            return Some("the request fails with both releases".into());
        }
        let mut calls = former.calls.iter().chain(&new.calls);
        if !calls.any(|call| call.plugin == upgrade.plugin) {
            return Some(format!("Kong does not call {} for it", upgrade.plugin));
        }
        // A generated request has a `sample`, which names the route that it is meant for.
        if let Some(sample) = self.request.sample()
            && let Some(matched_route) = &former.route_id
            && *matched_route != sample.route_id
        {
            return Some("another route takes its requests".into());
        }
        // A global plugin may answer before Kong looks for a route.
        if former.route_id.is_none() && former.answered_by().is_none() {
            return Some("no route matches the request".into());
        }
        None
    }

    /// Users know their own probes, but know a generated request only by its route.
    fn name_gap(&self) -> String {
        if self.request.is_probe() {
            self.label.request.clone()
        } else {
            self.label.route.clone()
        }
    }
}

/// Replaces each exchange of `round` with its bypass, if it has one.
fn prefer_bypass<'a>(round: &Round<'a>) -> Round<'a> {
    Round {
        former: round.former.bypassed(),
        new: round.new.bypassed(),
    }
}

/// The route that a generated request is meant for, or that Kong has chosen for a probe.
fn find_route<'a>(upgrade: &Upgrade<'a>, position: usize, request: &Request) -> Option<&'a Route> {
    let route_id = match request.sample() {
        Some(sample) => &sample.route_id,
        None => {
            let exchange = upgrade.former.exchanges_of(position).first()?;
            exchange.route_id.as_ref()?
        }
    };
    upgrade.plan.routes.get(route_id)
}

fn name_route(route: Option<&Route>) -> String {
    match route {
        Some(route) => format!("route {}", route.label),
        None => "no route".into(),
    }
}

fn name_request(request: &Request) -> String {
    let method = &request.head.method;
    if request.is_probe() {
        format!("probe {}", request.head)
    } else if request.consumer_id().is_some() {
        format!("{method} as a consumer")
    } else {
        format!("{method} without credentials")
    }
}
