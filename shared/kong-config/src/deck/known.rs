//! The names of fields and entities that decK and Kong know.

use crate::scope::ScopeKind;

/// The kind of scope that the entities of a list give to the plugins nested in them.
pub(super) fn parent_kind(list: &str) -> Option<ScopeKind> {
    ScopeKind::from_field(list.strip_suffix('s')?)
}

/// The field that holds the name of such an entity.
pub(super) fn name_field(kind: ScopeKind) -> &'static str {
    if kind == ScopeKind::Consumer {
        "username"
    } else {
        "name"
    }
}

/// Entities that can be nested in others or contain others. Further lists in an entity are plain
/// fields.
pub(super) const ENTITY_KINDS: [&str; 17] = [
    "plugins",
    "services",
    "routes",
    "consumers",
    "consumer_groups",
    "certificates",
    "upstreams",
    "targets",
    "snis",
    "filter_chains",
    "acls",
    "basicauth_credentials",
    "hmacauth_credentials",
    "jwt_secrets",
    "keyauth_credentials",
    "mtls_auth_credentials",
    "oauth2_credentials",
];

/// Fields at the top that are no entities.
pub(super) const HEADER_FIELDS: [&str; 9] = [
    "_format_version",
    "_info",
    "_workspace",
    "_konnect",
    "_plugin_configs",
    "_transform",
    "_comment",
    "_ignore",
    "_kctl",
];

pub(super) const INFO_FIELDS: [&str; 6] = [
    "select_tags",
    "default_lookup_tags",
    "defaults",
    "consumer_group_policy_overrides",
    "skip_hash_for_basic_auth",
    "include_plugin_definitions",
];

pub(super) const PLUGIN_FIELDS: [&str; 13] = [
    "name",
    "id",
    "instance_name",
    "service",
    "route",
    "consumer",
    "consumer_group",
    "config",
    "_config",
    "enabled",
    "protocols",
    "tags",
    "ordering",
];

/// Fields of a plugin that Kong sets itself, or that only people read. Kong's exports have them.
pub(super) const IGNORED_FIELDS: [&str; 5] =
    ["created_at", "updated_at", "ws_id", "_comment", "_ignore"];

/// Fields of a plugin that change what it does, but that [`crate::ConfigEntry`] lacks.
pub(super) const UNSUPPORTED_FIELDS: [&str; 4] = ["partials", "condition", "model", "run_on"];

/// How similar (0 to 1) a known name must be to be suggested.
const MIN_SIMILARITY: f64 = 0.8;

/// Says which field was probably meant, or lists all of them.
pub(super) fn suggest_field(unknown: &str, known: &[&str]) -> String {
    let score = |name: &str| strsim::jaro_winkler(&unknown.to_lowercase(), name);
    match known.iter().max_by(|a, b| score(a).total_cmp(&score(b))) {
        Some(nearest) if score(nearest) >= MIN_SIMILARITY => format!("did you mean {nearest}?"),
        _ => format!("known fields: {}", known.join(", ")),
    }
}

/// Finds the known name that differs from `name` by at most one typo. A misspelt `plugins` or
/// `services` would otherwise hide plugins silently.
pub(super) fn correct_typo(name: &str, known: &[&'static str]) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    // Every field of every entity gets here, so the cheap comparison comes first.
    known.iter().copied().find(|known| {
        known.len().abs_diff(name.len()) <= 1 && strsim::damerau_levenshtein(&name, known) <= 1
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_field_is_suggested() {
        for (unknown, expected) in [
            ("nmae", "name"),
            ("service_id", "service"),
            ("Enabled", "enabled"),
            ("tag", "tags"),
        ] {
            assert_eq!(
                suggest_field(unknown, &PLUGIN_FIELDS),
                format!("did you mean {expected}?")
            );
        }
        assert!(suggest_field("zzz", &PLUGIN_FIELDS).starts_with("known fields: name, id"));
    }
}
