//! Decides whether a result may be due to something that a rehearsal lacks, such as the network.
//! Each function returns a reason that continues "not rehearsed, because".

use std::collections::BTreeMap;

use super::outcome::{Outcome, find_error};
use crate::run::{Answer, Call, Exchange, Need, Phase, Run};

/// The former and the new outcome of earlier requests that had a need, with that reason. A plugin
/// may cache a failed lookup, and repeat its answer on other routes without asking again.
#[derive(Default)]
pub(super) struct Excuses(BTreeMap<(Outcome, Outcome), String>);

impl Excuses {
    pub fn remember(&mut self, former: Outcome, new: Outcome, reason: &str) {
        self.0.insert((former, new), reason.to_owned());
    }

    pub fn recall(&self, former: Outcome, new: Outcome) -> Option<String> {
        let (_, reason) = self.0.iter().find(|((earlier_former, earlier_new), _)| {
            let is_same_change = former != new && former == *earlier_former;
            new == *earlier_new && (new.is_failure() || is_same_change)
        })?;
        Some(reason.clone())
    }
}

/// A plugin that could not fetch its keys or rules at its start may treat any request differently.
pub(super) fn find_in_background(run: &Run, plugin: &str) -> Option<String> {
    let mut calls = run.background.iter().filter(|call| call.plugin == plugin);
    let need = calls.find_map(|call| call.need)?;
    Some(format!("{} when it starts", describe(plugin, need)))
}

/// `plugin` is the tested one.
pub(super) fn find_in_exchange(exchange: &Exchange, plugin: &str) -> Option<String> {
    let has_failed = Outcome::of(exchange, plugin).is_failure();
    let has_thrown = find_error(exchange, plugin).is_some();
    let may_explain_result = |call: &&Call| {
        if call.phase == Phase::Log {
            // The client has its answer by then, but a plugin server may still crash.
            exchange.answer == Answer::Crashed
        } else if call.is_timer {
            // Most timers only report to a collector. But a plugin may fail until one has fetched
            // its data.
            has_failed && !has_thrown
        } else if call.plugin == plugin || call.has_answered {
            true
        } else {
            // Another plugin let the request pass, perhaps without data that the tested one reads.
            has_failed || has_thrown
        }
    };

    let mut calls = exchange.calls.iter().filter(may_explain_result);
    calls.find_map(|call| Some(describe(&call.plugin, call.need?)))
}

fn describe(plugin: &str, need: Need) -> String {
    format!("{plugin} needs {}", need.describe())
}
