//! Finds the assumptions behind one result: the invented or missing parts of the rehearsal on which
//! it may depend. A result without any would also occur on the real gateway.
//!
//! Some assumptions follow from how the request was planned. The others come from the `needs` of
//! each call of a plugin's handler: the missing or invented parts that it used. A need is a
//! resource if it lies outside Kong's worker, such as the network or the database.

use kctl_protocol::name::is_bundled;

use super::assumptions::{Assumption, Assumptions, is_resource};
use super::upgrade::Case;
use super::{blame, typos};
use crate::planner::replaces_upstream;
use crate::run::{Call, ClientResponse, Exchange, MissingPart, PluginPhase, Run};
use crate::stubs::StubReply;

/// The result whose assumptions are wanted.
#[derive(Clone, Copy)]
pub(super) enum Aspect<'a> {
    /// Whether the request reached the upstream.
    Passage,
    /// What the client got.
    Answer,
    /// The uncaught error of this call.
    Error(&'a Call),
}

pub(super) fn derive(
    case: &Case<'_>,
    run: &Run,
    exchange: &Exchange,
    aspect: Aspect<'_>,
) -> Assumptions {
    let evidence = Evidence {
        case,
        run,
        exchange,
        aspect,
    };
    let mut assumptions = evidence.list_plan_assumptions();
    if let Aspect::Error(call) = aspect
        && evidence.changes_configs()
        && blame::is_about_configured_value(run, call)
    {
        // A configured value has caused the error, so the real gateway would throw too. The only
        // doubt: the plugin may have used that value only because a resource was missing.
        for &need in call.needs.iter().filter(|need| is_resource(**need)) {
            assumptions.extend(evidence.list_need_assumptions(call, need));
        }
        return assumptions;
    }
    for call in &exchange.calls {
        if evidence.may_influence_result(call) {
            assumptions.extend(evidence.list_call_assumptions(call));
        }
    }
    // No data that the plugin failed to fetch could define a misspelt name.
    if let Aspect::Error(call) = aspect
        && typos::is_typo(run, call)
    {
        assumptions
            .retain(|assumption| !matches!(assumption, Assumption::LacksInBackground { .. }));
    }
    assumptions
}

/// The resources that `plugin` lacked outside of requests.
pub(super) fn derive_from_background(run: &Run, plugin: &str) -> Assumptions {
    let calls = run.background.iter().filter(|call| call.plugin == plugin);
    calls.flat_map(list_background_assumptions).collect()
}

fn list_background_assumptions(call: &Call) -> Vec<Assumption> {
    let needs = call.needs.iter().copied().filter(|need| is_resource(*need));
    needs
        .map(|need| Assumption::LacksInBackground {
            plugin: call.plugin.clone(),
            need,
        })
        .collect()
}

struct Evidence<'a> {
    /// The request. Its `upgrade` is the tested change, of a release or of configurations.
    case: &'a Case<'a>,
    /// All results of the former or the new gateway.
    run: &'a Run,
    /// What happened to the request in that run.
    exchange: &'a Exchange,
    aspect: Aspect<'a>,
}

impl Evidence<'_> {
    fn changes_configs(&self) -> bool {
        self.case.upgrade.plan.changes_configs()
    }

    /// The assumptions that need no record of the request's calls, such as plugins that the real
    /// route runs and the rehearsal does not.
    fn list_plan_assumptions(&self) -> Assumptions {
        let request = self.case.request;
        let is_after_upstream =
            self.exchange.upstream.is_some() && self.last_phase() > PluginPhase::Access;
        // The plugins that were turned off for this request.
        let mut absent_plugins = self.case.skipped.clone();
        if let Some(route) = self.case.route {
            let without_code_in_this_kong = &route.plugins & &self.run.unserved_plugins;
            absent_plugins.extend(without_code_in_this_kong);
            if is_after_upstream {
                // The planner has left out a plugin that would answer in the upstream's place.
                let left_out = route.left_out.keys();
                absent_plugins.extend(left_out.filter(|name| replaces_upstream(name)).cloned());
            }
        }
        let mut assumptions: Assumptions = absent_plugins
            .into_iter()
            .map(Assumption::Without)
            .collect();
        if request.consumer_id().is_some() {
            // Kong was told to treat the request as this consumer's.
            assumptions.insert(Assumption::ForcedConsumer);
        }
        // Not every read of the upstream's reply is recorded, so assume that a special reply
        // matters. If it does not, the request with the default reply finds the same result.
        if is_after_upstream && request.stubs.upstream != StubReply::default() {
            assumptions.insert(self.assume_upstream());
        }
        // A hang or a crash loses the record of the calls.
        if self.exchange.status().is_none() {
            assumptions.extend(derive_from_background(self.run, self.case.upgrade.plugin));
        }
        assumptions
    }

    /// The last phase that can influence the result.
    fn last_phase(&self) -> PluginPhase {
        match self.aspect {
            Aspect::Passage => PluginPhase::Access,
            // A plugin server may crash as late as the log phase, after the client has its answer.
            _ if self.exchange.answer == ClientResponse::Crashed => PluginPhase::Log,
            Aspect::Error(call) => call.phase,
            Aspect::Answer if self.exchange.answered_by().is_some() => PluginPhase::Access,
            Aspect::Answer => PluginPhase::BodyFilter,
        }
    }

    /// Whether `call` threw the error whose assumptions are wanted.
    fn is_thrower(&self, call: &Call) -> bool {
        matches!(self.aspect, Aspect::Error(thrower) if std::ptr::eq(thrower, call))
    }

    /// Whether `call` is the one that threw, or came after it.
    fn follows_thrower(&self, call: &Call) -> bool {
        let calls = self.exchange.calls.iter();
        let mut rest = calls.skip_while(|other| !self.is_thrower(other));
        rest.any(|other| std::ptr::eq(other, call))
    }

    fn may_influence_result(&self, call: &Call) -> bool {
        if self.is_thrower(call) {
            return true;
        }
        if call.phase > self.last_phase() {
            return false;
        }
        let outcome = self.case.outcome_of(self.exchange);
        let has_failed = matches!(self.aspect, Aspect::Answer) && outcome.is_failure();
        if call.is_timer {
            // A timer counts only for a failure: a plugin may answer 503 until its timer has
            // fetched some data.
            has_failed || self.exchange.answer == ClientResponse::Crashed
        } else if call.plugin == self.case.upgrade.plugin {
            // Every call of the tested plugin counts, even after the thrower: needs that were read
            // from Kong's log are appended as extra calls, whenever they occurred.
            true
        } else if self.follows_thrower(call) {
            false
        } else if call.has_answered {
            // Another plugin answered. Its 401 or 403 needs no assumption, because the real gateway
            // denies invented credentials too. But a user's probe may have real ones.
            self.case.request.is_probe() || !outcome.is_denied()
        } else {
            // Another plugin let the request pass. It may have failed to provide data that the
            // tested plugin reads, which could explain a failure or an error.
            has_failed || matches!(self.aspect, Aspect::Error(_))
        }
    }

    fn list_call_assumptions(&self, call: &Call) -> Vec<Assumption> {
        if call.is_timer && !self.is_thrower(call) {
            return list_background_assumptions(call);
        }
        let is_tested = call.plugin == self.case.upgrade.plugin;
        // A plugin that only let the request pass counts only for a missing resource or TLS
        // handshake.
        let is_bystander = !is_tested && !call.has_answered && !self.is_thrower(call);
        let mut assumptions = Vec::new();
        if !is_bystander {
            assumptions.extend(derive_from_background(self.run, &call.plugin));
        }
        for &need in &call.needs {
            if !is_bystander || is_resource(need) || need == MissingPart::Handshake {
                assumptions.extend(self.list_need_assumptions(call, need));
            }
        }
        assumptions
    }

    fn list_need_assumptions(&self, call: &Call, need: MissingPart) -> Vec<Assumption> {
        let request = self.case.request;
        let plugin = call.plugin.clone();
        // The rehearsal may give a route another rule, without the capture groups of the real path.
        let has_lost_captures = self.case.route.is_some_and(|route| route.has_lost_captures);
        match need {
            // In these four cases nothing was invented or lost, so the real gateway behaves alike.
            MissingPart::UpstreamStatus | MissingPart::UpstreamAnswer
                if self.exchange.upstream.is_none() =>
            {
                vec![]
            }
            MissingPart::Consumer if request.credentials.is_empty() => vec![],
            MissingPart::Handshake if !request.is_https => vec![],
            MissingPart::Captures if !has_lost_captures => vec![],

            _ if self.changes_configs() && self.is_irrelevant_to_configs(call, need) => vec![],
            MissingPart::UpstreamStatus if self.throws_for_every_answer() => vec![],
            MissingPart::UpstreamStatus | MissingPart::UpstreamAnswer => {
                vec![self.assume_upstream()]
            }
            MissingPart::Consumer => vec![Assumption::InventedConsumer],
            MissingPart::SharedValue => self.list_left_out_before(call),
            MissingPart::Service => {
                let answer = request.stubs.service.clone();
                vec![Assumption::Service { plugin, answer }]
            }
            MissingPart::Network
            | MissingPart::Database
            | MissingPart::Files
            | MissingPart::Variable
            | MissingPart::Setting
            | MissingPart::Handshake
            | MissingPart::Captures => {
                vec![Assumption::Lacks { plugin, need }]
            }
        }
    }

    /// For a change of configurations: whether the result holds regardless of `need`, so that the
    /// report need not list it as an assumption.
    fn is_irrelevant_to_configs(&self, call: &Call, need: MissingPart) -> bool {
        let Aspect::Error(thrower) = self.aspect else {
            // No plugin threw. A response that merely differs does not block the change, and the
            // report already names the request's credential.
            return self.exchange.status().is_some()
                && matches!(
                    need,
                    MissingPart::Consumer
                        | MissingPart::UpstreamStatus
                        | MissingPart::UpstreamAnswer
                );
        };
        match need {
            // A bundled plugin has used the invented consumer, but another call threw.
            MissingPart::Consumer if is_bundled(&call.plugin) && !self.is_thrower(call) => true,
            MissingPart::Consumer => !blame::may_come_from_consumer(self.run, thrower),
            MissingPart::UpstreamAnswer => self.throws_for_every_answer(),
            // An unchanged plugin lacked this value before the change too, and worked.
            MissingPart::SharedValue => !self.case.upgrade.plan.changes_plugin(&call.plugin),
            _ => false,
        }
    }

    fn assume_upstream(&self) -> Assumption {
        let reply = &self.case.request.stubs.upstream;
        Assumption::Upstream {
            status: reply.status,
            label: reply.label.clone(),
        }
    }

    /// The plugins that the rehearsal leaves out, and that on the real gateway may run before
    /// `call` and set a value for it, as in `kong.ctx.shared`.
    fn list_left_out_before(&self, call: &Call) -> Vec<Assumption> {
        let loaded = self.run.find_plugin(&call.plugin);
        let own_priority = loaded.and_then(|loaded| loaded.priority);
        let mut assumptions = Vec::new();
        for (name, priority) in self.case.route.iter().flat_map(|route| &route.left_out) {
            let runs_later = priority
                .zip(own_priority)
                .is_some_and(|(other, own)| other < own);
            if call.phase > PluginPhase::Access || !runs_later {
                assumptions.push(Assumption::Without(name.clone()));
            }
        }
        assumptions
    }

    /// Whether the request meets the same error after successes and errors of the upstream alike.
    ///
    /// If so, the error does not depend on the invented status. With a new release it may still
    /// depend on the body or headers: new code may read a field that every invented answer lacks.
    fn throws_for_every_answer(&self) -> bool {
        let Aspect::Error(thrower) = self.aspect else {
            return false;
        };
        let own = self.case.request;
        let mut statuses = Vec::new();
        for (position, request) in self.case.upgrade.requests() {
            if request.head != own.head || request.body != own.body {
                continue;
            }
            for exchange in self.run.exchanges_of(position) {
                let error = self.case.find_error(exchange);
                if error.is_none_or(|call| call.error != thrower.error) {
                    return false;
                }
                statuses.push(request.stubs.upstream.status);
            }
        }
        statuses.contains(&200) && statuses.iter().any(|status| *status >= 400)
    }
}
