//! Converts behaviour files of former versions when they are read. No other module knows them.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;

use super::compile;
use super::format::{Behaviour, OPTIONAL, SavedDetails, SavedEffect, VERSION};
use super::markers::Markers;
use super::names::name_count;
use crate::outputs::Channel;

/// A Unicode line separator with the indentation that kctl 0.6 and earlier wrote after it, as YAML
/// 1.1 demands. In YAML 1.2, that indentation would be part of the text.
static INDENTED_SEPARATOR: LazyLock<Regex> = LazyLock::new(|| compile(r"([\u2028\u2029]) +"));

/// Does not change a current file, which has these separators only as escapes.
pub(super) fn convert_syntax(text: &str) -> Cow<'_, str> {
    INDENTED_SEPARATOR.replace_all(text, "$1")
}

pub(super) fn convert(behaviour: &mut Behaviour) {
    if behaviour.version < 2 {
        convert_version_1(behaviour);
    }
    behaviour.version = VERSION;
}

/// Version 1 kept separate markers for each status of the upstream, and recorded no outputs: what
/// plugins send, write and log.
fn convert_version_1(behaviour: &mut Behaviour) {
    let mut markers = Markers::default();
    for effect in behaviour.requests().flat_map(|request| &request.results) {
        markers.learn_from_markers(effect);
    }
    for group in &mut behaviour.groups {
        for request in &mut group.requests {
            for effect in &mut request.results {
                markers.mark(None, effect);
                allow_any_outputs_of(effect);
            }
        }
    }
    allow_any_outputs(&mut behaviour.background_outputs);
}

fn allow_any_outputs_of(effect: &mut SavedEffect) {
    allow_any_outputs(&mut effect.from_plugins);
    if let Some(bypass) = &mut effect.bypass {
        allow_any_outputs_of(&mut bypass.result);
    }
}

/// The comparison skips a channel that has only an optional count.
fn allow_any_outputs(details: &mut SavedDetails) {
    for channel in Channel::ALL {
        details.insert(name_count(channel), OPTIONAL.to_owned());
    }
}
