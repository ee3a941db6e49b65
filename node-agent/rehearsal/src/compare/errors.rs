//! Finds uncaught errors, and tells which of them are the same.

use std::collections::BTreeSet;

use crate::run::{Call, Exchange, Phase, Run};

const PLUGINS_DIR: &str = "kong/plugins/";

/// Finds the first handler with an uncaught error that may be due to the tested plugin. Timers do
/// not count, because they may or may not end before the exchange is recorded.
pub(super) fn find<'a>(exchange: &'a Exchange, tested_plugin: &str) -> Option<&'a Call> {
    let calls = exchange.calls.iter();
    let mut errors = calls.filter(|call| call.error.is_some() && !call.is_timer);
    // Another plugin may throw because of what the tested one did to the request. That counts only
    // if the client can notice it.
    errors.find(|call| call.plugin == tested_plugin || call.phase != Phase::Log)
}

/// Identifies an error within one release. Its message is no help, because it may quote the input.
pub(super) fn locate(call: &Call) -> String {
    match call.error.as_deref().and_then(split_position) {
        Some((position, _)) => position.to_owned(),
        None => format!("{} {:?}", call.plugin, call.phase),
    }
}

/// Splits `/…/kong/plugins/my-auth/handler.lua:2: boom` into `my-auth/handler.lua:2` and `boom`.
pub(super) fn split_position(error: &str) -> Option<(&str, &str)> {
    let (position, message) = error.split_once(": ")?;
    let (path, line) = position.split_once(".lua:")?;
    if line.parse::<u32>().is_err() {
        return None;
    }
    let start = match path.rfind(PLUGINS_DIR) {
        Some(at) => at + PLUGINS_DIR.len(),
        None => path.rfind('/')? + 1,
    };
    Some((&position[start..], message))
}

/// The errors of the former release, for any request.
#[derive(Debug, Default)]
pub(super) struct KnownErrors(BTreeSet<String>);

impl KnownErrors {
    pub fn collect(runs: &[Run]) -> Self {
        let exchanges = runs.iter().flat_map(super::list_exchanges);
        let calls = exchanges.flat_map(|exchange| &exchange.calls);
        Self(calls.filter_map(keep_stable_words).collect())
    }

    pub fn contains(&self, call: &Call) -> bool {
        keep_stable_words(call).is_some_and(|words| self.0.contains(&words))
    }
}

/// Drops the paths, line numbers, addresses and ids of an error, which differ between Kongs.
fn keep_stable_words(call: &Call) -> Option<String> {
    let headline = call.error.as_deref()?.lines().next().unwrap_or_default();
    let words = headline.split_inclusive(' ');
    Some(
        words
            .filter(|word| !word.contains('/') && !word.contains(char::is_numeric))
            .collect(),
    )
}
