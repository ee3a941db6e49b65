//! Measures the time that a rehearsal adds to `config set`. Dry runs leave out the write and the
//! watch, whose times vary more than the rehearsal takes.

use kctl_tests::cluster::Cluster;
use serde_json::Value;

use super::NAME;
use crate::parts::rollout::time_after_rest;

/// A route without a configuration until [`create`].
const ROUTE: &str = "r9";

/// Creates the configuration that the measurements would change.
pub fn create(cluster: &Cluster) {
    set_header(cluster, "header=x-former", &["--yes", "--no-traffic-check"]);
}

pub fn delete(cluster: &Cluster) {
    let args = [
        "config",
        "delete",
        NAME,
        "--route",
        ROUTE,
        "--yes",
        "--no-traffic-check",
    ];
    cluster.kctl(&args).ok();
}

/// In seconds.
pub fn measure_added_time(cluster: &Cluster) -> f64 {
    let without = time_after_rest(|| {
        let result = set_header(
            cluster,
            "header=x-new",
            &["--dry-run", "--no-traffic-check"],
        );
        assert!(result["rehearsal"].is_null(), "{result}");
    });
    let with = time_after_rest(|| {
        let result = set_header(cluster, "header=x-new", &["--dry-run"]);
        assert_found_header(&result["rehearsal"]);
    });
    with - without
}

fn set_header(cluster: &Cluster, value: &str, flags: &[&str]) -> Value {
    cluster.json(&[&["config", "set", NAME, value, "--route", ROUTE], flags].concat())
}

/// A rehearsal that gives up is fast, so its time would mean nothing.
fn assert_found_header(rehearsal: &Value) {
    assert_eq!(rehearsal["rehearsed"], 1, "{rehearsal}");
    assert_eq!(rehearsal["is_cut_short"], false, "{rehearsal}");
    assert_eq!(rehearsal["differences"][0]["kind"], "header", "{rehearsal}");
}
