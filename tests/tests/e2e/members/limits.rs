//! A request above a limit is rejected with that limit, and one at the limit works
//! (docs/reference/limits.md).

use kctl_tests::output::assert_contains;
use kctl_tests::{Cluster, plugins};
use serde_json::json;

const HANDLER: &str = r#"return { PRIORITY = 1, VERSION = "1.0.0" }"#;
const SCHEMA: &str = r#"return { name = "NAME", fields = { { config = { type = "record", fields = {
  { doc = { type = "json", json_schema = { inline = { type = "object" } } } },
} } } } }"#;

/// `config` is the first of the 64 levels, and `doc` the second.
fn path_of_depth(depth: usize) -> String {
    format!("doc{}", ".a".repeat(depth - 2))
}

#[test]
fn a_value_at_the_limit_of_nesting_is_written_and_a_deeper_one_is_rejected() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let plugin = plugins::write(cluster.temp(), "deep", "deep", Some(HANDLER), Some(SCHEMA));
    cluster.install(&plugin).ok();
    let set = |depth, value| {
        let assignment = format!("{}={value}", path_of_depth(depth));
        cluster.kctl(&["config", "set", "deep", &assignment, "--yes"])
    };

    for (depth, value) in [(65, "1"), (64, "[1]"), (10_000, "1")] {
        set(depth, value).fails_with("the limit is 64");
    }
    let secret = format!("deep=config.{}", path_of_depth(65));
    cluster
        .kctl(&["group", "set", "default", "--secret-fields", &secret])
        .fails_with("the limit is 64");
    let assignment = format!("{}=1", path_of_depth(50_000));
    cluster
        .kctl(&["plugin", "try", plugin.to_str().unwrap(), &assignment])
        .fails_with("the limit is 64");

    set(64, "1").ok();
    set(64, "271828").ok();
    let entities = cluster.entities(&cluster.nodes()[0], "deep").unwrap();
    assert_contains(&entities[0].to_string(), "271828");
    cluster.kctl(&["undo", "--yes"]).ok();
}

#[test]
fn a_request_with_too_many_bytes_or_values_is_rejected_with_the_limit() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let file = cluster.temp().join("kong.json");
    let apply = |origin: String| {
        let plugins = json!([{"name": "cors", "config": {"origins": [origin]}}]);
        let document = json!({"_format_version": "3.0", "plugins": plugins});
        std::fs::write(&file, document.to_string()).unwrap();
        cluster.kctl(&["apply", "-f", file.to_str().unwrap(), "--yes"])
    };
    apply("x".repeat(33 << 20)).fails_with("a request may have 32 MiB");
    apply(",".repeat(2_000_000)).fails_with("a request may have 2000000 values");
}

#[test]
fn a_plugin_whose_files_are_too_large_together_is_rejected_with_the_limit() {
    let workstation = kctl_tests::daemon::Workstation::default();
    let plugin = plugins::working(workstation.dir(), "large", "1.0.0");
    for n in 0..13 {
        let file = plugin.join(format!("kong/plugins/large/part{n}.lua"));
        std::fs::write(file, "-".repeat(1 << 20)).unwrap();
    }
    let output = workstation.kctl(&["plugin", "lint", plugin.to_str().unwrap()]);
    assert_contains(&output.stdout, "12 MiB together");
}
