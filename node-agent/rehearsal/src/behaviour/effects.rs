//! Describes what a request led to, for the file of `plugin try --save`.
//!
//! Each request is also sent without the tried plugins, as a control. A detail (a header, a field,
//! a path) that both results have comes from Kong. Any other detail comes from the plugins.
//!
//! An [`Exchange`] is one request with its result. The [`Stabilizer`] replaces dates and random
//! ids in it, so that the file matches a later run.

use std::collections::BTreeSet;
use std::fmt;

use super::format::{REMOVED, SavedBypass, SavedDetails, SavedEffect, SavedError, Status};
use super::names::{self, CLIENT_HEADER};
use super::stable::Stabilizer;
use crate::run::{Call, ClientResponse, Exchange};

/// How a request ended. Only the details of equal endings can be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ending {
    pub status: Status,
    pub reaches_upstream: bool,
    pub has_thrown: bool,
}

impl Ending {
    pub fn of(exchange: &Exchange) -> Self {
        Self {
            status: match exchange.answer {
                ClientResponse::Response { status, .. } => Status::Code(status),
                ClientResponse::Broken => Status::Incomplete,
                ClientResponse::TimedOut => Status::Timeout,
                ClientResponse::Crashed => Status::Crash,
            },
            reaches_upstream: exchange.upstream.is_some(),
            has_thrown: exchange.handler_calls().any(|call| call.error.is_some()),
        }
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.status {
            Status::Code(code) => write!(f, "{code}")?,
            Status::Incomplete | Status::Timeout | Status::Crash => f.write_str("no answer")?,
        }
        if self.has_thrown {
            f.write_str(" with an uncaught error")?;
        }
        Ok(())
    }
}

impl SavedEffect {
    pub(super) fn ending(&self) -> Ending {
        Ending {
            status: self.status,
            reaches_upstream: self.reaches_upstream,
            has_thrown: !self.errors.is_empty(),
        }
    }

    pub(super) fn find_detail(&self, name: &str) -> Option<&str> {
        let value = self.from_plugins.get(name).or(self.from_kong.get(name))?;
        (value != REMOVED).then_some(value.as_str())
    }
}

/// Splits the details of `exchange` into those from Kong and those from the tried plugins.
pub(super) fn describe(
    exchange: &Exchange,
    control: &Exchange,
    stabilizer: &Stabilizer<'_>,
) -> SavedEffect {
    let ending = Ending::of(exchange);
    let control_ending = Ending::of(control);
    let in_control = list_control_details(exchange, control, stabilizer);
    let (from_kong, mut from_plugins): (SavedDetails, SavedDetails) =
        names::list(exchange, stabilizer)
            .into_iter()
            .partition(|(name, value)| {
                in_control.get(name) == Some(value) || names::is_added_by_kong(name, value)
            });
    // A detail that only the control has was removed by the plugins. That does not follow if the
    // answers have different senders, such as a plugin and the upstream.
    if has_same_sender(exchange, control) {
        for (name, value) in in_control {
            let is_kongs_request_id = value == names::REQUEST_ID;
            if !from_kong.contains_key(&name) && !is_kongs_request_id {
                from_plugins
                    .entry(name)
                    .or_insert_with(|| REMOVED.to_owned());
            }
        }
    }
    // Add what the plugins did besides answering, such as logging or calling a service.
    from_plugins.extend(names::list_outputs(&exchange.outputs, stabilizer));
    SavedEffect {
        status: ending.status,
        status_without_plugins: (ending != control_ending).then_some(control_ending.status),
        // Only several sendings of the request can show these two, so they are filled in later.
        repeats: 0,
        random_statuses: BTreeSet::new(),
        reaches_upstream: ending.reaches_upstream,
        answered_by: exchange.answered_by().map(str::to_owned),
        errors: list_errors(exchange.handler_calls(), stabilizer),
        from_plugins,
        from_kong,
        // If another plugin answered first, the request was sent again without it: the bypass.
        bypass: exchange.bypass.as_ref().map(|bypass| {
            // This is the control itself if it needed no bypass.
            let control_of_bypass = control.bypass_or_self();
            Box::new(SavedBypass {
                skipped: bypass.skipped.clone(),
                result: describe(&bypass.exchange, control_of_bypass, stabilizer),
            })
        }),
    }
}

/// The details of the control that Kong may have given to `exchange` too.
pub(super) fn list_control_details(
    exchange: &Exchange,
    control: &Exchange,
    stabilizer: &Stabilizer<'_>,
) -> SavedDetails {
    let mut in_control = names::list(control, stabilizer);
    let reaches_upstream = exchange.upstream.is_some();
    if !reaches_upstream && !has_same_sender(exchange, control) {
        // The answers have different senders, so only their headers can be compared. Plugins such
        // as `cors` add those to any answer.
        in_control.retain(|name, _| name.starts_with(CLIENT_HEADER));
    }
    in_control
}

/// Whether both answers come from the upstream, from the same plugin, or from Kong.
fn has_same_sender(one: &Exchange, other: &Exchange) -> bool {
    one.status().is_some()
        && one.upstream.is_some() == other.upstream.is_some()
        && one.answered_by() == other.answered_by()
}

pub(super) fn list_errors<'a>(
    calls: impl Iterator<Item = &'a Call>,
    stabilizer: &Stabilizer<'_>,
) -> BTreeSet<SavedError> {
    calls
        .filter_map(|call| {
            Some(SavedError {
                message: stabilizer.convert_error(call.expose_error()?),
                plugin: call.plugin.clone(),
                phase: call.phase,
            })
        })
        .collect()
}
