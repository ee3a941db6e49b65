//! Adds suggestions to the problems of a request that names an unknown plugin, service, route,
//! consumer or consumer group.

use kctl_protocol::codes::Code;
use kctl_protocol::spelling::did_you_mean;

use super::KongSnapshot;
use crate::entry::ConfigEntry;
use crate::problem::EntryProblem;
use crate::scope::{Object, ScopeKind};

/// Only this many problems get a suggestion. Each one searches all names of a kind, and a file that
/// was meant for another gateway can have thousands of problems.
const MAX_PROBLEMS: usize = 50;

/// Further names from Kong that serve only as suggestions. The agent reads them only if a request
/// has an unknown name.
#[derive(Clone, Debug, Default)]
pub struct SuggestableNames {
    pub plugins: Vec<String>,
    pub consumers: Vec<String>,
}

/// The problems refer to `entries` by position.
pub(super) fn add_suggestions(
    problems: &mut [EntryProblem],
    entries: &[ConfigEntry],
    kong: &KongSnapshot,
) {
    for problem in problems.iter_mut().take(MAX_PROBLEMS) {
        if let Some(suggestion) = suggest(problem, entries, kong) {
            problem.message += &suggestion;
        }
    }
}

fn suggest(problem: &EntryProblem, entries: &[ConfigEntry], kong: &KongSnapshot) -> Option<String> {
    let entry = entries.get(problem.entry)?;
    match problem.code {
        Code::CONFIG_PLUGIN_NOT_ENABLED => {
            // In a plan, `schemas` also has the plugins that are yet to be installed.
            let plugins = kong.schemas.keys().chain(&kong.suggestable.plugins);
            Some(did_you_mean(&entry.name, plugins))
        }
        Code::CONFIG_REFERENCE_UNKNOWN => {
            let mut parts = entry.scope.parts();
            let (kind, written) = parts.find(|(kind, _)| kind.as_str() == problem.field)?;
            Some(did_you_mean(written, list_names(kong, kind)))
        }
        _ => None,
    }
}

fn list_names(kong: &KongSnapshot, kind: ScopeKind) -> Vec<&String> {
    let objects = &kong.objects;
    match kind {
        ScopeKind::Service => names_of(&objects.services).collect(),
        ScopeKind::Route => objects
            .routes
            .iter()
            .flat_map(|route| &route.name)
            .collect(),
        ScopeKind::Consumer => names_of(&objects.consumers)
            .chain(&kong.suggestable.consumers)
            .collect(),
        ScopeKind::ConsumerGroup => names_of(&objects.consumer_groups).collect(),
    }
}

fn names_of(objects: &[Object]) -> impl Iterator<Item = &String> {
    objects.iter().flat_map(|object| &object.name)
}
