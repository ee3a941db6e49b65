//! Finds uncaught errors, and tells which of them are the same.
//!
//! An [`Exchange`] is one request on its way through Kong. A [`Call`] is one run of a plugin's
//! handler or timer. A [`Case`] has a request's exchanges with and without the change: one pair, a
//! round, for each time that it was sent.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use kctl_protocol::name::is_bundled;
use regex::Regex;

use super::upgrade::Case;
use crate::plan::RehearsalPlan;
use crate::run::{Call, Exchange, PluginPhase, Run};

const PLUGINS_DIR: &str = "kong/plugins/";
/// Lua names code without a file by its first characters, as in `[string "local a..."]:3: `.
pub(super) static CHUNK_POSITION: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"\[string "(.*?)(?:\.\.\.)?"\]:([0-9]+): "#).expect("the pattern is valid")
});

/// Finds the first handler with an uncaught error that may be due to the tested plugin.
pub(super) fn find<'a>(
    exchange: &'a Exchange,
    plan: &RehearsalPlan,
    tested_plugin: &str,
) -> Option<&'a Call> {
    let mut errors = exchange.handler_calls().filter(|call| call.error.is_some());
    let is_upgrade = !plan.changes_configs();
    // Another plugin may throw because of what the tested one did to the request. In an upgrade,
    // skip such errors of the log phase, because the client has its answer by then.
    errors
        .find(|call| !is_upgrade || call.plugin == tested_plugin || call.phase != PluginPhase::Log)
}

/// Identifies an error within one release. Its message is no help, because it may quote the input.
pub(super) fn locate(call: &Call) -> String {
    if let Some(code) = ConfiguredCode::find(call) {
        return format!("{} {}:{}", call.plugin, code.start, code.line);
    }
    match call.expose_error().and_then(split_position) {
        Some((position, _)) => format!("{} {position}", call.plugin),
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

/// The code of the tested plugin's file in which `call` has thrown, and the line's number.
pub(super) fn find_source<'a>(run: &'a Run, call: &Call) -> Option<(&'a str, usize)> {
    let (position, _) = split_position(call.expose_error()?)?;
    let (path, line) = position.rsplit_once(':')?;
    let own_path = path.strip_prefix(&format!("{}/", call.plugin));
    let files = run.sources.get(&call.plugin)?;
    let file = files.get(own_path.unwrap_or(path))?;
    Some((&file.text, line.parse().ok()?))
}

/// An error in Lua code that stands in a configuration, as in that of `pre-function`.
pub(super) struct ConfiguredCode<'a> {
    /// The first characters of the code. They may be secret.
    pub start: &'a str,
    pub line: usize,
    pub message: &'a str,
}

impl<'a> ConfiguredCode<'a> {
    pub fn find(call: &'a Call) -> Option<Self> {
        let error = call.expose_error()?;
        // Kong's sandbox throws it again, and so puts its own position in front.
        let inner = split_position(error).map_or(error, |(_, message)| message);
        let (position, [start, line]) = CHUNK_POSITION.captures(inner)?.extract();
        Some(Self {
            start,
            line: line.parse().ok()?,
            message: inner.strip_prefix(position)?,
        })
    }
}

/// Whether one of Kong's own plugins has thrown, outside of configured code.
pub(super) fn is_in_kong(call: &Call) -> bool {
    is_bundled(&call.plugin) && ConfiguredCode::find(call).is_none()
}

/// The errors that the Kong without the change had already.
#[derive(Debug, Default)]
pub(super) struct KnownErrors {
    /// The errors in any request or timer, as [`keep_stable_words`] reduces them.
    all: BTreeSet<String>,
    /// The errors in the ordinary requests of the plan.
    of_ordinary_requests: BTreeSet<RouteError>,
    /// The errors in variants, which are edited copies of those requests.
    of_variants: BTreeSet<RouteError>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RouteError {
    route_id: Option<String>,
    plugin: String,
    words: String,
}

impl RouteError {
    fn of(exchange: &Exchange, call: &Call) -> Option<Self> {
        Some(Self {
            words: keep_stable_words(call)?,
            route_id: exchange.route_id.clone(),
            plugin: call.plugin.clone(),
        })
    }
}

impl KnownErrors {
    pub fn collect(plan: &RehearsalPlan, runs: &[Run]) -> Self {
        let exchanges = runs.iter().flat_map(Run::list_exchanges);
        let background = runs.iter().flat_map(|run| &run.background);
        let calls = exchanges
            .flat_map(|exchange| &exchange.calls)
            .chain(background.filter(|call| call.is_timer));
        let mut known = Self {
            all: calls.filter_map(keep_stable_words).collect(),
            ..Self::default()
        };
        for (position, request) in plan.requests.iter().enumerate() {
            let errors = match request.variant {
                Some(_) => &mut known.of_variants,
                None => &mut known.of_ordinary_requests,
            };
            for exchange in runs.iter().flat_map(|run| run.exchanges_of(position)) {
                let calls = exchange.calls.iter();
                errors.extend(calls.filter_map(|call| RouteError::of(exchange, call)));
            }
        }
        known
    }

    /// Whether the route of `case` had the error before. An error that spreads from variants to
    /// ordinary requests is new.
    pub fn contains_on_route(&self, case: &Case<'_>, call: &Call) -> bool {
        let first_round = case.rounds.first();
        let Some(error) = first_round.and_then(|round| RouteError::of(round.new, call)) else {
            return false;
        };
        self.of_ordinary_requests.contains(&error)
            || (case.request.variant.is_some() && self.of_variants.contains(&error))
    }

    /// Whether any request or timer had the error before.
    pub fn contains(&self, call: &Call) -> bool {
        keep_stable_words(call).is_some_and(|words| self.all.contains(&words))
    }
}

/// Drops the paths, line numbers, addresses and ids of an error, which differ between Kongs.
fn keep_stable_words(call: &Call) -> Option<String> {
    let error = call.expose_error()?;
    let message = ConfiguredCode::find(call).map_or(error, |code| code.message);
    let headline = message.lines().next().unwrap_or_default();
    let words = headline.split_inclusive(' ');
    Some(
        words
            .filter(|word| !word.contains('/') && !word.contains(char::is_numeric))
            .collect(),
    )
}
