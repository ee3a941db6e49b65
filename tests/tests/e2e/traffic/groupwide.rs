//! Configurations and removals, which reach all nodes at once.

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::plugins;
use kctl_tests::shapes::{attach, reshape, until_served};

use super::{PLUGIN, Shop, access, clients, install, until_all_answer};

const MOODS: &str = "if conf.header == 'x-throws' then return conf.limits.minute end \
                     if conf.header == 'x-fails' then return kong.response.exit(500) end \
                     if conf.header == 'x-denies' then return kong.response.exit(403) end";

/// A shop whose configuration of the plugin kctl manages.
fn configured(nodes: usize) -> Shop {
    let shop = Shop::open(nodes, &access(MOODS));
    let id = shop
        .cluster
        .entities(&shop.cluster.nodes()[0], PLUGIN)
        .unwrap()[0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    shop.cluster.kctl(&["config", "adopt", &id, "-y"]).ok();
    shop
}

fn set(cluster: &Cluster, header: &str, flags: &[&str]) -> KctlOutput {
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
    let Shop { cluster, .. } = &configured(2);
    // The attempts follow each other so closely that the agent reports their errors as one series.
    for node in cluster.nodes() {
        reshape(
            &node,
            &[
                ("db_update_frequency", "1.5"),
                ("worker_state_update_frequency", "1.5"),
            ],
        );
    }
    until_all_answer(&cluster.nodes(), 200);
    let _clients = clients(&cluster.nodes());
    // The errors of an attempt that was undone do not count as old ones.
    for (header, code) in [
        ("x-throws", "PLUGIN_THROWS"),
        ("x-throws", "PLUGIN_THROWS"),
        ("x-fails", "ERRORS_ROSE"),
    ] {
        let ran = set(cluster, header, &[]);
        assert!(ran.code == 3, "{ran:?}");
        assert!(ran.err.contains("↺ Undone"), "{ran:?}");
        assert!(ran.err.contains(code), "{ran:?}");
        assert_eq!(
            cluster.entities(&cluster.nodes()[0], PLUGIN).unwrap()[0]["config"]["header"],
            "x-tried"
        );
        until_all_answer(&cluster.nodes(), 200);
    }
}

#[test]
fn a_configuration_that_denies_or_meets_an_outage_is_only_reported() {
    let Shop { cluster, upstream } = &configured(1);
    let _clients = clients(&cluster.nodes());
    let denied = set(cluster, "x-denies", &[]).ok();
    assert!(denied.starts_with('▲'), "{denied}");
    assert!(denied.contains("were 4xx"), "{denied}");
    assert!(denied.contains("kctl config undo"), "{denied}");

    let undone = cluster.kctl(&["config", "undo", "-y"]).ok();
    assert!(undone.starts_with('✔'), "{undone}");
    assert!(undone.contains("requests, no errors"), "{undone}");

    // The upstream closes its connections without an answer.
    let started = set(cluster, "x-other", &["--detach"]);
    upstream.fail("", "");
    started.ok();
    let newest = kctl_tests::until("the end of the watch", || {
        let newest = cluster.json(&["config", "history"])["revisions"]
            .as_array()?
            .last()?
            .clone();
        (newest["applied"] == true && newest["watching"] == false).then_some(newest)
    });
    assert!(newest["undo_to"].is_null(), "{newest:#}");
    assert!(
        newest["checked"].as_str().unwrap().contains("were 5xx"),
        "{newest:#}"
    );
}

#[test]
fn without_the_check_a_harmful_configuration_stays() {
    let Shop { cluster, .. } = &configured(1);
    let _clients = clients(&cluster.nodes());
    assert!(
        set(cluster, "x-fails", &["--no-traffic-check"])
            .ok()
            .contains("not checked (--no-traffic-check)")
    );
    until_all_answer(&cluster.nodes(), 500);
}

#[test]
fn changes_that_make_another_plugin_throw_are_taken_back() {
    let Shop { cluster, .. } = &Shop::open(2, &access("kong.ctx.shared.user = { id = 1 }"));
    let needy = "function Handler:log() return kong.ctx.shared.user.id end";
    cluster
        .install(&plugins::with_code(cluster.temp(), "needy", "1.0.0", needy))
        .ok();
    attach(cluster, "needy");
    let _clients = clients(&cluster.nodes());

    let removal = cluster.remove(PLUGIN);
    assert!(removal.code == 3, "{removal:?}");
    assert!(
        removal.err.contains("without moody, needy began to throw"),
        "{removal:?}"
    );
    assert_eq!(cluster.newest_operation()["phase"], "Compensated");
    assert_eq!(
        cluster.entities(&cluster.nodes()[0], PLUGIN).unwrap().len(),
        1
    );
    until_served(&cluster.nodes(), Some("1.0.0"));
    kctl_tests::until("the errors to end", || {
        super::problem(cluster, "PLUGIN_THROWS")
            .is_none()
            .then_some(())
    });

    install(
        cluster,
        "2.0.0",
        &access("kong.ctx.shared.who = { id = 1 }"),
        &[],
    )
    .fails_with("with moody 2.0.0, needy began to throw");
    assert!(
        cluster
            .remove("needy")
            .ok()
            .contains(" requests, no errors")
    );
}
