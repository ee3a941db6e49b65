//! kctl cannot try a plugin's configuration on one node first: a change or a deletion reaches all
//! nodes at once. So it watches the traffic afterwards, and undoes a change that harms clients.
//!
//! A [`LiveRoute`] is a cluster with the test plugin `moody` 1.0.0 on the route `/r`. `install`
//! rolls out another version, whose handler contains the given Lua code.

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::{attach, restart_with_settings, wait_until_served};
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::{exit_code, plugins};

use super::{LiveRoute, PLUGIN, access_phase, install, start_clients, until_all_answer};

/// Code that misbehaves for certain values of the configuration field `header`.
pub(super) const MISBEHAVES_BY_CONFIG: &str = "if conf.header == 'x-throws' then return conf.limits.minute \
    end if conf.header == 'x-fails' then return kong.response.exit(500) end \
    if conf.header == 'x-denies' then return kong.response.exit(403) end";

/// Starts a cluster in which kctl manages the plugin's configuration.
pub(super) fn start_with_managed_config(nodes: usize) -> LiveRoute {
    let route = LiveRoute::start(nodes, &access_phase(MISBEHAVES_BY_CONFIG));
    adopt_config(&route.cluster);
    route
}

pub(super) fn adopt_config(cluster: &Cluster) {
    let entities = cluster.entities(&cluster.nodes()[0], PLUGIN).unwrap();
    let id = entities[0]["id"].as_str().unwrap();
    cluster.kctl(&["config", "adopt", id, "-y"]).ok();
}

pub(super) fn set_header(cluster: &Cluster, header: &str, flags: &[&str]) -> KctlOutput {
    cluster.kctl(
        &[
            &[
                "config",
                "set",
                PLUGIN,
                &format!("header={header}"),
                "--route",
                "r",
                "-y",
            ],
            flags,
        ]
        .concat(),
    )
}

#[test]
fn a_configuration_that_throws_or_fails_requests_is_undone() {
    let LiveRoute { cluster, .. } = &start_with_managed_config(2);
    // With this plugin, no moment is free of Lua errors.
    let always_throws = "function Handler:log() error('noise') end";
    let noisy = plugins::with_code(cluster.temp(), "noisy", "1.0.0", always_throws);
    cluster.install_without_lint(&noisy).ok();
    attach(cluster, "noisy");
    // Kong looks for changes every 1.5 seconds. The attempts below follow each other so closely
    // that the agent reports their errors as one series.
    for node in cluster.nodes() {
        restart_with_settings(
            &node,
            &[
                ("db_update_frequency", "1.5"),
                ("worker_state_update_frequency", "1.5"),
            ],
        );
    }
    until_all_answer(&cluster.nodes(), 200);
    let _clients = start_clients(&cluster.nodes());
    wait_for_status(cluster, "noisy 1.0.0 throws");

    // kctl ignores errors that began before a change. `x-throws` comes twice to check that the
    // errors of the first, undone attempt do not excuse the second.
    for (header, code) in [
        ("x-throws", "PLUGIN_THROWS"),
        ("x-throws", "PLUGIN_THROWS"),
        ("x-fails", "ERRORS_ROSE"),
    ] {
        let output = set_header(cluster, header, &[]);
        assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
        assert!(output.stderr.contains("↺ Rolled back"), "{output:?}");
        assert!(output.stderr.contains(code), "{output:?}");
        assert_eq!(
            cluster.entities(&cluster.nodes()[0], PLUGIN).unwrap()[0]["config"]["header"],
            "x-tried"
        );
        until_all_answer(&cluster.nodes(), 200);
    }
}

#[test]
fn accepted_denials_and_an_outage_of_the_upstream_are_only_reported() {
    let LiveRoute { cluster, upstream } = &start_with_managed_config(1);
    let _clients = start_clients(&cluster.nodes());
    let stdout = set_header(cluster, "x-denies", &["--accept", "4xx"]).ok();
    assert!(stdout.contains("were 4xx"), "{stdout}");

    let stdout = cluster.kctl(&["undo", "-y"]).ok();
    assert!(stdout.contains("✔ Undid"), "{stdout}");
    let checked = cluster.config_result("4")["checked"].to_string();
    assert_contains(&checked, " errors");

    // The upstream fails right after a harmless change. kctl reports the 5xx, and undoes nothing.
    let started = set_header(cluster, "x-other", &["--detach"]);
    upstream.fail("", "");
    let id = started.ok();
    let revision = kctl_tests::until("the end of the watch", || {
        let revision = cluster.config_result(id.trim());
        (revision["applied"] == true && revision["watching"] == false).then_some(revision)
    });
    assert!(revision["harm"].is_null(), "{revision:#}");
    assert!(
        revision["checked"].as_str().unwrap().contains("were 5xx"),
        "{revision:#}"
    );
}

#[test]
fn without_the_check_a_harmful_configuration_stays() {
    let LiveRoute { cluster, .. } = &start_with_managed_config(1);
    let _clients = start_clients(&cluster.nodes());
    assert_contains(
        &set_header(cluster, "x-fails", &["--no-traffic-check"]).ok(),
        "not checked (--no-traffic-check)",
    );
    until_all_answer(&cluster.nodes(), 500);
}

#[test]
fn changes_that_make_another_plugin_throw_are_taken_back() {
    let LiveRoute { cluster, .. } =
        &LiveRoute::start(2, &access_phase("kong.ctx.shared.user = { id = 1 }"));
    // `needy` reads a value that the first plugin stores. Removing or renaming that value breaks
    // it.
    let dependent_code = "function Handler:log() return kong.ctx.shared.user.id end";
    cluster
        .install(&plugins::with_code(
            cluster.temp(),
            "needy",
            "1.0.0",
            dependent_code,
        ))
        .ok();
    attach(cluster, "needy");
    let _clients = start_clients(&cluster.nodes());

    let count_reloads = || {
        Vec::from_iter(
            cluster
                .nodes()
                .iter()
                .map(|node| cluster.sighup_count(node)),
        )
    };
    let reloads_before = count_reloads();
    let removal = cluster.remove(PLUGIN);
    assert_eq!(removal.code, exit_code::OPERATION_FAILED, "{removal:?}");
    assert!(
        removal
            .stderr
            .contains("without moody, needy began to throw"),
        "{removal:?}"
    );
    assert_eq!(cluster.newest_operation()["phase"], "Compensated");
    assert_eq!(count_reloads(), reloads_before);
    assert_eq!(
        cluster.entities(&cluster.nodes()[0], PLUGIN).unwrap().len(),
        1
    );
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    kctl_tests::until("the errors to end", || {
        super::find_problem(cluster, "PLUGIN_THROWS")
            .is_none()
            .then_some(())
    });

    // An upgrade that renames the value is rolled back too.
    install(
        cluster,
        "2.0.0",
        &access_phase("kong.ctx.shared.who = { id = 1 }"),
        &[],
    )
    .fails_with("with moody 2.0.0, needy began to throw");
    assert_contains(&cluster.remove("needy").ok(), " errors\n");
}
