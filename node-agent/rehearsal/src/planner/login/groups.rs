//! Chooses the ACL groups for the test consumers that a rehearsal creates for one route.

use kctl_router::entities::row;
use kctl_router::matching::route::MatchableRoute;
use serde_json::Value;

use crate::plan::ClientKind;
use crate::planner::catalog::{ConfigCatalog, RehearsedConfig};

/// Stands for all groups that a configuration does not name.
const NEUTRAL_GROUP: &str = "kctl-rehearsal";
/// Each kind of client, with whether `[the former acl, the new acl]` admits it.
const ADMISSIONS: [(ClientKind, [bool; 2]); 3] = [
    (ClientKind::Usual, [true, true]),
    (ClientKind::NewlyDenied, [true, false]),
    (ClientKind::NewlyAdmitted, [false, true]),
];

/// Returns one group for each kind of client in [`ADMISSIONS`] that can exist on this route.
///
/// Without an `acl`, there is one client, and it has no group: Kong may not load that plugin, and
/// then cannot store a consumer's groups.
pub fn choose(
    catalog: &ConfigCatalog,
    route: &MatchableRoute,
) -> Vec<(ClientKind, Option<String>)> {
    let configs = catalog.find_effective("acl", &route.scope());
    if configs.iter().all(Option::is_none) {
        return vec![(ClientKind::Usual, None)];
    }
    // A side without an `acl` gets `null`, which admits every group.
    let both_acls = configs.map(|config| {
        config
            .map(RehearsedConfig::parse_fields)
            .unwrap_or_default()
    });
    let mut groups = vec![NEUTRAL_GROUP];
    for fields in &both_acls {
        groups.extend(row::texts(&fields["allow"]));
        groups.extend(row::texts(&fields["deny"]));
    }

    let admitted_by = |group: &str| both_acls.each_ref().map(|acl| is_admitted(acl, group));
    let allowed = row::texts(&both_acls[1]["allow"]);
    let admits_another = groups
        .iter()
        .any(|group| admitted_by(group) == [false, true]);
    let mut chosen = Vec::new();
    for (kind, admission) in ADMISSIONS {
        if let Some(&group) = groups.iter().find(|group| admitted_by(group) == admission) {
            // If no group passes both `acl`s, the first client found stands in as the usual one.
            let kind = match kind {
                _ if chosen.is_empty() => ClientKind::Usual,
                ClientKind::NewlyDenied if admits_another => ClientKind::Replaced,
                ClientKind::NewlyAdmitted if !allowed.contains(&group) => {
                    ClientKind::NoLongerDenied
                }
                kind => kind,
            };
            chosen.push((kind, Some(group.to_owned())));
        }
    }
    chosen
}

fn is_admitted(fields: &Value, group: &str) -> bool {
    let allowed = row::texts(&fields["allow"]);
    let is_allowed = allowed.is_empty() || allowed.contains(&group);
    is_allowed && !row::texts(&fields["deny"]).contains(&group)
}
