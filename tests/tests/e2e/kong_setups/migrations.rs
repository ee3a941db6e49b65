//! kctl runs only the migrations of its plan, and finishes them only when no node needs the former tables.

use std::fs;

use kctl_tests::cluster::Cluster;
use kctl_tests::plugins::with_tables;
use kctl_tests::shapes::{kong, reshape, text};
use kctl_tests::until;

const STEPS: [(&str, bool); 3] = [
    ("000_base", false),
    ("001_drops", true),
    ("002_more", false),
];

fn migrations(cluster: &Cluster, verb: &str) -> String {
    let node = cluster.node("kong-1");
    kong(&node, &["migrations", verb, "-c", text(&node, "conf")])
}

#[test]
fn an_excused_node_delays_the_second_part_but_not_other_plugins() {
    let cluster = Cluster::start(1, 2);
    let release = |name, steps: usize| {
        with_tables(
            cluster.temp(),
            name,
            &format!("{steps}.0.0"),
            &STEPS[..steps],
        )
    };
    assert_eq!(cluster.install(&release("tabled", 1)).code, 0);
    assert_eq!(
        cluster.kctl(&["node", "hold", "kong-2", "-m", "away"]).code,
        0
    );
    let without_it = |name, steps| {
        let path = release(name, steps);
        let begun = cluster.kctl(&[
            "plugin",
            "install",
            path.to_str().unwrap(),
            "--all-nodes",
            "--detach",
        ]);
        let id = begun.out.trim();
        assert_eq!(
            cluster
                .kctl(&["operation", "excuse", id, "--node", "kong-2", "-m", "away"])
                .code,
            0
        );
        cluster.wait_ended(id)
    };

    assert_eq!(without_it("tabled", 2)["phase"], "Succeeded");
    assert_eq!(without_it("other", 1)["phase"], "Succeeded");
    assert_eq!(
        without_it("tabled", 3)["error"]["code"],
        "MIGRATIONS_UNFINISHED"
    );
    let listed = migrations(&cluster, "list");
    assert!(
        listed.contains("Pending migrations:\ntabled: 001_drops"),
        "{listed}"
    );

    assert_eq!(cluster.kctl(&["node", "unhold", "kong-2"]).code, 0);
    until("the second part to run", || {
        migrations(&cluster, "list")
            .contains("tabled: 000_base, 001_drops\n")
            .then_some(())
    });
    assert_eq!(
        cluster.loaded(&cluster.node("kong-2"), "tabled").as_deref(),
        Some("2.0.0")
    );
}

#[test]
fn migrations_of_kong_itself_are_named_and_never_run() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let newer = cluster.temp().join("newer");
    reshape(
        &node,
        &[("lua_package_path", &format!("{}/?.lua;;", newer.display()))],
    );
    // What the package of a newer Kong brings.
    let core = newer.join("kong/db/migrations/core");
    fs::create_dir_all(&core).unwrap();
    fs::write(core.with_extension("lua"), "return { '999_next' }").unwrap();
    let step = "return { postgres = { up = 'SELECT 1;', teardown = function() return true end } }";
    fs::write(core.join("999_next.lua"), step).unwrap();

    let plugin = with_tables(cluster.temp(), "tabled", "1.0.0", &STEPS[..2]);
    for verb in ["up", "finish"] {
        let before = migrations(&cluster, "list");
        let ran = cluster.install(&plugin);
        assert!(ran.code != 0, "{ran:?}");
        assert!(ran.err.contains("core (999_next)"), "{ran:?}");
        assert!(
            ran.err.contains(&format!("kong migrations {verb}")),
            "{ran:?}"
        );
        assert!(!ran.err.contains("Kong said"), "{ran:?}");
        let doctor = [
            "doctor",
            "--local",
            "--fix",
            "--migrations",
            "--conf",
            text(&node, "conf"),
        ];
        cluster.kctl(&[&doctor[..], &["--kong", text(&node, "kong")]].concat());
        assert_eq!(migrations(&cluster, "list"), before);
        migrations(&cluster, verb);
    }
    assert_eq!(cluster.install(&plugin).code, 0);
}
