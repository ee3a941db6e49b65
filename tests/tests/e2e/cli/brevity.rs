//! The output for people stays short with many plugins and long errors.

use kctl_tests::cluster::Cluster;
use kctl_tests::output::assert_contains;
use kctl_tests::plugins;
use serde_json::json;

/// Returns both streams as kctl wrote them, after checking their size.
#[track_caller]
fn run_briefly(cluster: &Cluster, line: &str) -> String {
    let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
    let output = command.current_dir(cluster.temp()).output().unwrap();
    let text = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
    assert!(text.lines().count() < 25, "{text}");
    text
}

#[test]
fn many_plugins_get_few_and_short_lines() {
    let cluster = Cluster::start(1, 1);
    let names = Vec::from_iter((10..35).map(|number| format!("plugin-{number}")));
    let entries = names.iter().map(
        |name| json!({"name": name, "source": plugins::working(cluster.temp(), name, "1.0.0")}),
    );
    let file = json!({"_format_version": "3.0", "_kctl": {"plugins": Vec::from_iter(entries)}});
    std::fs::write(cluster.temp().join("kong.json"), file.to_string()).unwrap();

    let applied = run_briefly(&cluster, "apply -f kong.json -y");
    assert_contains(&applied, "✔ Applied");
    assert_contains(&applied, "traffic: ");
    assert_contains(
        &run_briefly(&cluster, "status"),
        "plugin-29 1.0.0 and 5 more",
    );
    assert_eq!(
        cluster.json(&["status"])["plugins"]
            .as_array()
            .unwrap()
            .len(),
        25
    );

    let code = format!("error('the cause {}')", "is long ".repeat(30));
    let broken = plugins::with_code(cluster.temp(), "broken", "1.0.0", &code);
    let sound = plugins::working(cluster.temp(), "sound", "1.0.0");
    let install = format!(
        "plugin install {} {} --all-nodes --no-lint",
        sound.display(),
        broken.display()
    );
    let failed = run_briefly(&cluster, &install);
    assert_eq!(failed.matches("the cause").count(), 1, "{failed}");

    let remove = format!("plugin remove {} --all-nodes -y", names[..5].join(" "));
    assert_contains(
        &run_briefly(&cluster, &remove),
        "✔ Removed plugin-10, plugin-11, plugin-12 and 2 more from 1 node",
    );
}
