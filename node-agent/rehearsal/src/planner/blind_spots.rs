//! Lists the effects of a change that a rehearsal cannot show, although the plugin runs in it.

use std::collections::BTreeSet;

use kctl_protocol::rehearsal::RehearsalGap;

use super::catalog::{ConfigCatalog, RehearsedConfig};
use super::samples::ChosenSample;
use super::{bundled, login};

/// `samples` are the rehearsed routes. Each gap becomes a "not rehearsed" line of the report.
pub fn list(catalog: &ConfigCatalog, plugin: &str, samples: &[ChosenSample]) -> Vec<RehearsalGap> {
    let mut changes_on_sampled_route = false;
    let mut hidden_fields = BTreeSet::new();
    for sample in samples {
        let [former, new] = catalog
            .find_effective(plugin, &sample.scope())
            .map(|config| config.map(RehearsedConfig::parse_fields));
        changes_on_sampled_route |= former != new;
        if let Some(new) = new {
            // A rehearsal relaxes some fields of an auth plugin, so that its invented credential is
            // valid. A change of those fields therefore has no effect in it.
            let former = former.unwrap_or_default();
            hidden_fields.extend(login::list_hidden_changes(plugin, &former, &new));
        }
    }

    let mut gaps = list_missing_partials(catalog, plugin, samples);
    if !hidden_fields.is_empty() {
        gaps.push(RehearsalGap {
            place: format!("{} of {plugin}", Vec::from_iter(hidden_fields).join(", ")),
            reason: "kctl relaxes such demands for its invented credential".into(),
        });
    }
    if changes_on_sampled_route {
        gaps.extend(find_gap_of_any_change(plugin));
    }
    gaps
}

/// Lists the other plugins on the sampled routes whose partials kctl could not resolve. A partial
/// is Kong's entity for values that several configurations share, such as those for Redis.
pub fn list_missing_partials(
    catalog: &ConfigCatalog,
    plugin: &str,
    samples: &[ChosenSample],
) -> Vec<RehearsalGap> {
    let neighbours: BTreeSet<_> = samples
        .iter()
        .filter(|sample| sample.plugin.as_str() == plugin)
        .flat_map(|sample| catalog.matching(&sample.scope()))
        .filter(|config| config.plugin != plugin && config.lacks_partial())
        .map(|config| &config.plugin)
        .collect();
    neighbours
        .into_iter()
        .map(|neighbour| RehearsalGap {
            place: format!("the partials of {neighbour}"),
            reason: "kctl cannot resolve them".into(),
        })
        .collect()
}

/// The part of this bundled plugin that no rehearsal can test, whichever field changes.
fn find_gap_of_any_change(plugin: &str) -> Option<RehearsalGap> {
    let (part, reason) = match plugin {
        "ip-restriction" => ("other clients", "all requests come from 127.0.0.1"),
        "oauth2" => ("new tokens", "Kong needs its database to issue them"),
        _ if bundled::is_local_limiter(plugin) => (
            "the limits and the policy",
            "a rehearsal lifts the limits and counts in memory",
        ),
        _ => return None,
    };
    Some(RehearsalGap {
        place: format!("{part} of {plugin}"),
        reason: reason.into(),
    })
}
