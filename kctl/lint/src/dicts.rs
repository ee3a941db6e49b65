//! The shared dictionaries of each version of Kong. `ngx.shared.NAME` of any other is nil unless
//! nginx is configured to create it.

use super::target::KongTarget;

/// (name, first version, last version). Versions are written as by [`KongTarget::number`]: 303 is
/// 3.3, and 14 is 0.14.
///
/// The source is Kong's `templates/nginx_kong.lua` and `conf_loader`, at the first release of each
/// minor version from 0.9 to 3.9. Dictionaries that depend on the node's settings count as present.
const DICTS: &[(&str, u32, u32)] = &[
    ("kong", 10, STILL_PRESENT),
    ("kong_cache", 11, 13),
    ("kong_cassandra", 11, 303),
    ("kong_cluster_events", 11, STILL_PRESENT),
    ("kong_clustering", 200, 201),
    ("kong_core_db_cache", 200, STILL_PRESENT),
    ("kong_core_db_cache_2", 200, 208),
    ("kong_core_db_cache_miss", 200, STILL_PRESENT),
    ("kong_core_db_cache_miss_2", 200, 208),
    ("kong_db_cache", 14, STILL_PRESENT),
    ("kong_db_cache_2", 102, 208),
    ("kong_db_cache_miss", 14, STILL_PRESENT),
    ("kong_db_cache_miss_2", 102, 208),
    ("kong_dns_cache", 308, STILL_PRESENT),
    ("kong_healthchecks", 12, STILL_PRESENT),
    ("kong_locks", 14, STILL_PRESENT),
    ("kong_process_events", 11, 302),
    ("kong_rate_limiting_counters", 14, STILL_PRESENT),
    ("kong_secrets", 304, STILL_PRESENT),
    ("prometheus_metrics", 14, STILL_PRESENT),
];
const STILL_PRESENT: u32 = u32::MAX;

/// Whether that version of Kong has the dictionary.
pub fn provides(name: &str, kong: KongTarget) -> bool {
    DICTS
        .iter()
        .any(|(dict, first, last)| *dict == name && (*first..=*last).contains(&kong.number()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dictionaries_depend_on_the_version() {
        let has = |name, version| provides(name, KongTarget::parse(version).unwrap());
        assert!(has("kong_db_cache", "3.9"));
        assert!(has("kong_db_cache", "2.8"));
        assert!(has("kong_cassandra", "2.8"));
        assert!(!has("kong_cassandra", "3.9"));
        assert!(has("kong_secrets", "3.9"));
        assert!(!has("kong_secrets", "2.8"));
        assert!(!has("my_cache", "3.9"));
    }
}
