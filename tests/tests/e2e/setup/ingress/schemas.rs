//! Upgrades that change a schema while Kong keeps the configuration that the controller has posted.

use std::path::PathBuf;

use kctl_tests::cluster::{Cluster, proxy_header};
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::{DevNode, exit_code, plugins, until};
use serde_json::json;

use super::controller::{build_config, post_once, post_plugins, start_pods};
use super::{limits_object, start_install};

const OPTIONAL: &str = "{ suffix = { type = 'string', default = '!' } }";
const REQUIRED: &str = "{ suffix = { type = 'string', default = '!', required = true } }";
const RESTART: &str = "restart the ingress controller";

/// A release that answers by itself. With `field`, it throws if `suffix` is nil.
fn write_release(cluster: &Cluster, version: &str, field: &str) -> PathBuf {
    let suffix = if field.is_empty() {
        "''"
    } else {
        "conf.suffix"
    };
    let handler = format!(
        "local Handler = {{ PRIORITY = 801, VERSION = '{version}' }}
         function Handler:access(conf)
           return kong.response.exit(200, '', {{ ['x-tried'] = '{version}' .. {suffix} }})
         end
         return Handler"
    );
    let schema = format!(
        "return {{ name = 'NAME', fields = {{ {{ config = {{ type = 'record', fields = {{
           {{ label = {{ type = 'string', default = 'a' }} }}, {field} }} }} }} }} }}"
    );
    plugins::write(
        cluster.temp(),
        version,
        "golden",
        Some(&handler),
        Some(&schema),
    )
}

fn start_with_field(field: &str) -> (Cluster, DevNode) {
    let cluster = start_pods(1, &[]);
    let pod = cluster.node("kong-1");
    cluster
        .install(&write_release(&cluster, "1.0.0", field))
        .ok();
    post_plugins(&pod, &[limits_object()]);
    until("the plugin to run", || read_answer(&pod));
    (cluster, pod)
}

fn read_answer(pod: &DevNode) -> Option<String> {
    proxy_header(pod, "/r", "x-tried")
}

#[test]
fn a_default_that_kong_would_not_fill_in_stops_an_upgrade_until_it_is_required() {
    let (cluster, pod) = start_with_field("");
    let reloads = cluster.sighup_count(&pod);
    let optional = write_release(&cluster, "2.0.0", OPTIONAL);

    let output = cluster.install(&optional);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    for words in ["CONFIG_BREAKS", "config.suffix", "required = true"] {
        assert_contains(&output.stderr, words);
    }
    // The rehearsal has the nil too.
    cluster
        .install_with(&optional, &["--force-config"])
        .fails_with("REHEARSAL_FAILED");
    assert_eq!(cluster.sighup_count(&pod), reloads);

    cluster
        .install(&write_release(&cluster, "2.1.0", REQUIRED))
        .ok();
    assert_eq!(read_answer(&pod).unwrap(), "2.1.0!");
}

#[test]
fn a_configuration_that_arrives_after_the_preflight_stops_the_reload() {
    let cluster = start_pods(2, &[]);
    cluster.install(&write_release(&cluster, "1.0.0", "")).ok();
    let optional = write_release(&cluster, "2.0.0", OPTIONAL);
    let id = start_install(
        &cluster,
        &optional,
        &["--waves", "1,100%", "--pause-after", "canary"],
    );
    cluster.wait_for_reason(&id, "CANARY_PAUSED");

    // The canary's new schema fills in the default, and the other pod's old one does not.
    let pods = cluster.nodes();
    for pod in &pods {
        post_plugins(pod, &[limits_object()]);
    }
    let runs_former = |pod: &&DevNode| until("the plugin to run", || read_answer(pod)) == "1.0.0";
    let waiting_pod = pods.iter().find(runs_former).unwrap();
    let reloads = cluster.sighup_count(waiting_pod);

    cluster.promote(&id);
    assert_contains(&cluster.wait_until_ended(&id).to_string(), "config.suffix");
    assert_eq!(cluster.sighup_count(waiting_pod), reloads);
}

#[test]
fn an_undo_posts_the_default_that_a_later_post_has_lost() {
    let (cluster, pod) = start_with_field(OPTIONAL);
    cluster.install(&write_release(&cluster, "2.0.0", "")).ok();
    let mut edited = limits_object();
    edited["config"] = json!({"label": "b"});
    post_plugins(&pod, &[edited]);

    let reloads = cluster.sighup_count(&pod);
    cluster.kctl(&["undo", "--yes"]).ok();
    until("the former release to have its default", || {
        (read_answer(&pod)? == "1.0.0!").then_some(())
    });
    assert_eq!(cluster.sighup_count(&pod), reloads + 1);
}

#[test]
fn a_dropped_field_needs_a_restart_of_the_controller_and_status_shows_its_rejected_posts() {
    let (cluster, pod) = start_with_field(OPTIONAL);
    let without_field = write_release(&cluster, "2.0.0", "");
    let plan = |source| cluster.install_with(source, &["--dry-run"]).stderr;
    until("the plan to name the controller", || {
        plan(&without_field).contains(RESTART).then_some(())
    });
    let same_schema = write_release(&cluster, "1.1.0", OPTIONAL);
    assert!(!plan(&same_schema).contains(RESTART));
    let upgrade = cluster.install(&without_field);
    assert_contains(&upgrade.stderr, RESTART);
    upgrade.ok();

    let mut stale = limits_object();
    stale["config"] = json!({"suffix": "!"});
    assert_eq!(post_once(&pod, &build_config(&[stale])), Some(400));
    assert_contains(&wait_for_status(&cluster, "POST_REJECTED"), RESTART);

    post_plugins(&pod, &[limits_object()]);
    until("the problem to end", || {
        let problems = &cluster.json(&["status"])["attention"];
        (!problems.to_string().contains("POST_REJECTED")).then_some(())
    });
}
