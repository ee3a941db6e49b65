//! Decides whether a result may be due to something that a rehearsal lacks, such as the network.
//! Each function returns a reason that continues "not rehearsed, because".

use super::outcome::{Outcome, find_error};
use crate::run::{Call, Exchange, Need, Phase, Run};

/// A plugin that could not fetch its keys or rules at its start may treat any request differently.
pub(super) fn find_in_background(run: &Run, plugin: &str) -> Option<String> {
    let mut calls = run.background.iter().filter(|call| call.plugin == plugin);
    let need = calls.find_map(|call| call.need)?;
    Some(format!("{} when it starts", describe(plugin, need)))
}

/// `plugin` is the tested one.
pub(super) fn find_in_exchange(exchange: &Exchange, plugin: &str) -> Option<String> {
    let has_failed = Outcome::of(exchange, plugin).is_failure();
    let has_thrown = find_error(exchange).is_some();
    let may_explain_result = |call: &&Call| {
        if call.phase == Phase::Log {
            // The client has its answer by then, but a plugin server may still crash.
            exchange.status().is_none() && !has_thrown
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
