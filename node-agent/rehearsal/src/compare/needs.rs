//! Decides whether the outcome of a request may be due to a *need*: a plugin asked for the network,
//! the database or the node's files, which a rehearsal denies it. Such an outcome says nothing
//! about the real Kong.
//!
//! The functions return the need in words, such as "my-auth needs the network".
//!
//! An *exchange* is one request on its way through Kong. A *round* pairs the exchanges of the
//! former and the new release for the same request. Its outcome is a *failure* if the client got a
//! 5xx or no answer.

use std::collections::BTreeMap;

use super::outcome::Outcome;
use super::upgrade::{Round, Upgrade};
use crate::run::{Answer, Call, Exchange, Need, Phase, Run};

/// Finds a need of either release that may have decided what it did with one request.
pub(super) fn find_in_round(upgrade: &Upgrade<'_>, round: Round<'_>) -> Option<String> {
    let plugin = upgrade.plugin;
    let need_of_new =
        find_in_exchange(round.new, plugin).or_else(|| find_in_background(upgrade.new, plugin));
    // What the former release lacked cannot make the new one throw, hang or crash.
    if upgrade.outcome_of(round.new).is_breakdown() {
        return need_of_new;
    }
    need_of_new
        .or_else(|| find_in_exchange(round.former, plugin))
        .or_else(|| find_in_background(upgrade.former, plugin))
}

/// Finds a need outside of requests. A plugin that could not fetch its keys or rules at its start
/// may treat any request differently.
pub(super) fn find_in_background(run: &Run, plugin: &str) -> Option<String> {
    let mut calls = run.background.iter().filter(|call| call.plugin == plugin);
    let need = calls.find_map(|call| call.need)?;
    Some(format!("{} when it starts", describe(plugin, need)))
}

fn find_in_exchange(exchange: &Exchange, tested_plugin: &str) -> Option<String> {
    exchange.calls.iter().find_map(|call| {
        let need = call.need?;
        may_decide_outcome(call, exchange, tested_plugin).then(|| describe(&call.plugin, need))
    })
}

/// Whether `exchange` might have ended differently if the need of `call` had been met.
fn may_decide_outcome(call: &Call, exchange: &Exchange, tested_plugin: &str) -> bool {
    let outcome = Outcome::of(exchange, tested_plugin);
    if call.phase == Phase::Log {
        // The client has its answer by then, but a plugin server may still crash.
        exchange.answer == Answer::Crashed
    } else if call.is_timer {
        // Most timers only report to a collector. But a plugin may choose to answer with a 5xx
        // until a timer has fetched its data.
        outcome.is_failure() && !outcome.has_thrown
    } else if call.plugin == tested_plugin || call.has_answered {
        // The tested plugin, or the one that answered the client, decides the outcome directly.
        true
    } else {
        // Another plugin let the request pass, perhaps without data that the tested one reads.
        outcome.is_failure() || outcome.has_thrown
    }
}

fn describe(plugin: &str, need: Need) -> String {
    format!("{plugin} needs {}", need.describe())
}

/// The needs of earlier requests, by the outcomes that they led to. A plugin may cache a failed
/// lookup, and then repeat its answer without showing the need again.
#[derive(Default)]
pub(super) struct EarlierNeeds(BTreeMap<Outcomes, String>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Outcomes {
    former: Outcome,
    new: Outcome,
}

impl Outcomes {
    fn repeat(&self, earlier: &Self) -> bool {
        // For example, the new release answers 503 again.
        let is_same_failure = self.new.is_failure() && self.new == earlier.new;
        // For example, 200 has become 401 again.
        let is_same_change = self.former != self.new && self == earlier;
        is_same_failure || is_same_change
    }
}

impl EarlierNeeds {
    pub fn remember(&mut self, former: Outcome, new: Outcome, need: &str) {
        self.0.insert(Outcomes { former, new }, need.to_owned());
    }

    /// Finds a need that has led to the same failure, or to the same change.
    pub fn recall(&self, former: Outcome, new: Outcome) -> Option<String> {
        let outcomes = Outcomes { former, new };
        let (_, need) = self
            .0
            .iter()
            .find(|(earlier, _)| outcomes.repeat(earlier))?;
        Some(need.clone())
    }
}
