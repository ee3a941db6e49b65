//! Commands that use a release in the cluster as their source: `kctl plugin promote` (to another
//! group), `pull` and `diff`.
//!
//! The test plugin is called `x`. Its sources are in directories such as `x-1.0.0`.

mod instances;

use std::fs;
use std::path::Path;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::new_node_in;
use kctl_tests::go::{self, Mode};
use kctl_tests::kong_nodes::{restart_with_settings, stop_kong, str_field};
use kctl_tests::output::assert_contains;
use kctl_tests::{DevNode, exit_code, plugins, until};
use serde_json::{Value, json};

/// Runs kctl in the test's directory.
fn run(cluster: &Cluster, command_line: &str) -> KctlOutput {
    let command_line: Vec<&str> = command_line.split_whitespace().collect();
    cluster
        .command(&command_line)
        .current_dir(cluster.temp())
        .output()
        .unwrap()
        .into()
}

fn run_json(cluster: &Cluster, command_line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{command_line} -o json")).ok()).unwrap()
}

fn write(root: &Path, path: &str, text: &str) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// The only node of the group prod. It has no database.
struct ProdNode {
    node: DevNode,
    _agent: Daemon,
}

impl ProdNode {
    fn join(cluster: &Cluster) -> Self {
        let (home, agent) = new_node_in(cluster, "prod-1", "prod");
        let node = DevNode {
            kong: cluster.nodes()[0].kong.clone(),
            conf: home.join("kong.conf").display().to_string(),
            prefix: home.join("prefix").display().to_string(),
            ..DevNode::default()
        };
        write(
            &home,
            "kong.yml",
            "_format_version: '3.0'\nservices: [{ name: s, url: 'http://127.0.0.1:9' }]\n",
        );
        restart_with_settings(
            &node,
            &[
                ("database", "off"),
                (
                    "declarative_config",
                    home.join("kong.yml").to_str().unwrap(),
                ),
            ],
        );
        let prod = Self {
            node,
            _agent: Daemon::agent(&agent),
        };
        until("prod-1 to be ready", || {
            let node = run(cluster, "node get prod-1 -o json").stdout;
            serde_json::from_str::<Value>(&node)
                .ok()
                .filter(|node| node["ready"] == true)
        });
        prod
    }
}

impl Drop for ProdNode {
    fn drop(&mut self) {
        stop_kong(&self.node);
    }
}

#[test]
fn a_plugin_in_go_is_promoted_to_a_node_without_a_database() {
    if !go::can_build() {
        return;
    }
    let cluster = Cluster::start(1, 1);
    let prod = ProdNode::join(&cluster);
    let servers = || go::processes(cluster.dir.join("nodes/prod-1"), go::NAME);
    cluster
        .install(&go::build(cluster.temp(), "1.0.0", Mode::Good))
        .ok();

    run(
        &cluster,
        "plugin promote my-auth --from default --group prod",
    )
    .ok();
    let digest = |group| {
        run_json(&cluster, &format!("plugin get my-auth --group {group}"))["digest"].clone()
    };
    assert_eq!(digest("prod"), digest("default"));
    assert_eq!(servers().len(), 1);

    run(&cluster, "plugin remove my-auth --group prod --yes").ok();
    assert!(servers().is_empty());
    assert!(
        !fs::read_to_string(&prod.node.conf)
            .unwrap()
            .contains("pluginserver")
    );
}

#[test]
fn a_promotion_installs_the_settled_release_under_the_rules_of_the_target() {
    const PROMOTE: &str = "plugin promote x --from default --group prod";
    let cluster = Cluster::start(1, 1);
    let prod = ProdNode::join(&cluster);
    let run = |command_line: &str| run(&cluster, command_line);
    let digest = |group: &str| {
        run_json(&cluster, &format!("plugin get x --group {group}"))["digest"].clone()
    };
    let declaration = Some("[nginx]\nnginx_http_lua_shared_dict = \"x_cache 1m\"\n");

    // Both releases need an nginx setting. The first also replaces a module of Kong's own, which
    // needs `--allow-shadow`.
    for version in ["1.0.0", "2.0.0"] {
        plugins::with_shared_dict(cluster.temp(), "x", version, "x_cache", declaration);
    }
    write(
        cluster.temp(),
        "x-1.0.0/kong/plugins/x/more.lua",
        "return require 'resty.http'",
    );
    write(cluster.temp(), "x-1.0.0/resty/http.lua", "return {}");
    run("plugin keygen").ok();
    run(PROMOTE).fails_with("PLUGIN_NOT_INSTALLED");

    // In a batch, each plugin keeps its own `--allow-shadow`.
    run("plugin install x-1.0.0 --all-nodes --set-nginx --allow-shadow").ok();
    cluster
        .install(&plugins::working(cluster.temp(), "plain", "1.0.0"))
        .ok();
    run("plugin promote x plain --from default --group prod --dry-run").ok();

    // Require signatures in the target group, which rejects the unsigned release.
    run("group set prod --signed-by kctl.pub").ok();
    run("plugin promote x --from default --all-nodes").fails_with("both the source and the target");
    run(PROMOTE).fails_with("SIGNATURE_MISSING");
    assert_contains(&run("plugin pull x --file x.rock").ok(), "--allow-shadow");

    // Sign the pulled release. A dry run does not store the signature. The real promotion carries
    // the nginx setting and `--allow-shadow` along.
    run("plugin sign x.rock --key kctl.key --allow-shadow").ok();
    run(&format!("{PROMOTE} --signature x.rock.minisig --dry-run")).ok();
    run(PROMOTE).fails_with("SIGNATURE_MISSING");
    run(&format!("{PROMOTE} --signature x.rock.minisig")).ok();
    assert_eq!(digest("prod"), digest("default"));
    assert_contains(&fs::read_to_string(&prod.node.conf).unwrap(), "x_cache 1m");
    assert_contains(&run(PROMOTE).ok(), "nothing to do");

    // A release whose rollout still runs, or was aborted, is not promoted.
    run("plugin sign x-2.0.0 --key kctl.key").ok();
    let id = run("plugin install x-2.0.0 --all-nodes --bake 1h --detach").ok();
    run(PROMOTE).fails_with("PLUGIN_BUSY");
    run(&format!("operation abort {id}"));
    cluster.wait_until_ended(id.trim());
    let output = run(PROMOTE);
    assert!(
        output
            .stderr
            .contains("x 2.0.0 in default ended as Aborted"),
        "{output:?}"
    );
    assert!(output.stdout.contains("nothing to do"), "{output:?}");
    run("plugin promote x@2.0.0 --from default --group prod").fails_with("runs x 1.0.0, not 2.0.0");

    // The target's pin applies, and the caller needs rights for the target group.
    run("plugin install x-2.0.0 --all-nodes").ok();
    run("plugin pin x --group prod").ok();
    run(PROMOTE).fails_with("PLUGIN_PINNED");
    run("plugin unpin x --group prod").ok();
    let promote_as_operator_of = |group: &str| {
        let token = run_json(
            &cluster,
            &format!("auth token create --role operator --group {group}"),
        );
        let mut kctl = cluster.command(&PROMOTE.split(' ').collect::<Vec<_>>());
        KctlOutput::from(
            kctl.env("KCTL_TOKEN", str_field(&token, "token"))
                .output()
                .unwrap(),
        )
    };
    promote_as_operator_of("default").fails_with("GROUP_NOT_ALLOWED");
    assert_contains(&promote_as_operator_of("prod").ok(), "→ 2.0.0 on 1 node");
    assert_eq!(digest("prod"), digest("default"));

    // A promotion to an older version needs consent.
    run("undo --plugin x --yes").ok();
    run(PROMOTE).fails_with("DOWNGRADE");
    run(&format!("{PROMOTE} --allow-downgrade --dry-run")).ok();
}

#[test]
fn a_pulled_rock_is_the_release_and_a_diff_names_files_and_fields() {
    let cluster = Cluster::start(1, 1);
    let run = |command_line: &str| run(&cluster, command_line);
    let write_release = |version: &str, fields: &str, extra_files: &[(&str, &str)]| {
        let root = plugins::with_code(
            cluster.temp(),
            "x",
            version,
            "local lib = require 'acme.lib'",
        );
        let schema = format!(
            "return {{ name = 'x', fields = {{ {{ config = {{ type = 'record', \
             fields = {{ {fields} }} }} }} }} }}"
        );
        write(&root, "acme/lib.lua", "return {}");
        for (path, text) in [("schema.lua", schema.as_str())].iter().chain(extra_files) {
            write(&root, &format!("kong/plugins/x/{path}"), text);
        }
    };

    // The second release removes, changes and adds both schema fields and files.
    write_release(
        "1.0.0",
        "{ gone = { type = 'string' } }, { same = { type = 'boolean' } }, \
         { ttl = { type = 'integer', default = 5 } },
         { hosts = { type = 'array', elements = { type = 'string' } } }",
        &[
            ("a.test.lua", "return 1"),
            ("data/words.txt", "a\n"),
            ("logo.bin", "\0a"),
        ],
    );
    write_release(
        "2.0.0",
        "{ same = { type = 'boolean', required = false } }, \
         { ttl = { type = 'number', default = 0.5, required = true } },
         { hosts = { type = 'array', elements = { type = 'record', \
         fields = { { port = { type = 'integer' } } } } } }",
        &[
            ("data/words.txt", "a\n"),
            ("logo.bin", "\0b"),
            ("new.lua", "return 2\n"),
        ],
    );
    run("plugin keygen").ok();
    run("plugin sign x-1.0.0 --key kctl.key").ok();
    run("plugin install x-1.0.0 --all-nodes --as-version 1.0.0-rc.1").ok();
    assert_contains(
        &run("plugin install x-1.0.0 --all-nodes").ok(),
        "x 1.0.0-rc.1 (the same files as 1.0.0) is already installed",
    );
    let digest = run_json(&cluster, "plugin get x")["digest"].clone();

    // The diff names the changed files and schema fields, as text and as JSON.
    run("plugin diff x x-1.0.0 --exit-code").ok();
    assert_eq!(
        run("plugin diff x x-2.0.0 --exit-code").code,
        exit_code::FINDINGS
    );

    let diff_text = run("plugin diff x x-2.0.0").ok();
    for part in [
        "+return 2\n",
        "Binary files",
        "type: \"integer\" → \"number\", required: false → true, default: 5 → 0.5",
    ] {
        assert!(diff_text.contains(part), "{part}: {diff_text}");
    }

    let diff = run_json(&cluster, "plugin diff x x-2.0.0");
    let summarize_changes = |key: &str| -> String {
        let changes = diff[key].as_array().unwrap().iter();
        changes
            .map(|change| {
                format!(
                    "{} {}; ",
                    str_field(change, "change"),
                    str_field(change, "path").replace("kong/plugins/x/", "")
                )
            })
            .collect()
    };
    assert_eq!(
        summarize_changes("files"),
        "removed a.test.lua; changed handler.lua; changed logo.bin; added new.lua; \
         changed schema.lua; "
    );
    assert_eq!(
        summarize_changes("fields"),
        "removed config.gone; changed config.hosts[]; added config.hosts[].port; \
         changed config.ttl; "
    );

    // A schema that does not load leaves only the files to compare. Another plugin is an error.
    write(
        cluster.temp(),
        "x-2.0.0/kong/plugins/x/schema.lua",
        "error('no')",
    );
    assert_contains(&run("plugin diff x x-2.0.0").ok(), "cannot compare fields");
    plugins::working(cluster.temp(), "y", "1.0.0");
    run("plugin diff x y-1.0.0").fails_with("NAME_MISMATCH");

    // A removed release can still be pulled by version, with the same digest and signature.
    run("plugin remove x --all-nodes --yes").ok();
    run("plugin pull x").fails_with("PLUGIN_NOT_INSTALLED");
    run("plugin pull x@3").fails_with("it has 1.0.0-rc.1");
    let report = run_json(&cluster, "plugin pull x@1.0.0-rc.1");
    let rock = str_field(&report, "file");
    assert_eq!(
        report["install_options"],
        json!(["--as-version 1.0.0-rc.1"])
    );
    assert_eq!(
        run_json(&cluster, &format!("plugin pack {rock} --file again.rock"))["digest"],
        digest
    );
    let read = |name: &str| fs::read_to_string(cluster.temp().join(name)).unwrap();
    assert_eq!(read(&format!("{rock}.minisig")), read("x-1.0.0.minisig"));
}
