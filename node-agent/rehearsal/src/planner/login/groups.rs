//! Chooses the ACL groups of the invented consumers on one route.

use kctl_router::entities::row;
use kctl_router::matching::route::MatchableRoute;
use serde_json::Value;

use crate::plan::ClientKind;
use crate::planner::catalog::{ConfigCatalog, RehearsedConfig};

/// Stands for all groups that a configuration does not name.
const NEUTRAL_GROUP: &str = "kctl-rehearsal";
/// Whether the former and the new `acl` admit each kind of client.
const ADMISSIONS: [(ClientKind, [bool; 2]); 3] = [
    (ClientKind::Usual, [true, true]),
    (ClientKind::NewlyDenied, [true, false]),
    (ClientKind::NewlyAdmitted, [false, true]),
];

/// Returns a group for each kind of client that exists. On a route without `acl`, the only client
/// has no group, because Kong may lack the table.
pub fn choose(
    catalog: &ConfigCatalog,
    route: &MatchableRoute,
) -> Vec<(ClientKind, Option<String>)> {
    let configs = catalog.find_effective("acl", &route.scope());
    if configs.iter().all(Option::is_none) {
        return vec![(ClientKind::Usual, None)];
    }
    let sides = configs.map(|config| {
        config
            .map(RehearsedConfig::parse_fields)
            .unwrap_or_default()
    });
    let mut groups = vec![NEUTRAL_GROUP];
    for fields in &sides {
        groups.extend(row::texts(&fields["allow"]));
        groups.extend(row::texts(&fields["deny"]));
    }

    let admit = |group: &str| sides.each_ref().map(|fields| is_admitted(fields, group));
    let mut chosen = Vec::new();
    for (holder, admission) in ADMISSIONS {
        if let Some(&group) = groups.iter().find(|group| admit(group) == admission) {
            // The first client counts as the usual one, even if the change denies or admits it.
            let holder = if chosen.is_empty() {
                ClientKind::Usual
            } else {
                holder
            };
            chosen.push((holder, Some(group.to_owned())));
        }
    }
    chosen
}

fn is_admitted(fields: &Value, group: &str) -> bool {
    let allowed = row::texts(&fields["allow"]);
    let is_allowed = allowed.is_empty() || allowed.contains(&group);
    is_allowed && !row::texts(&fields["deny"]).contains(&group)
}
