//! Releases in the cluster as sources: `kctl plugin promote`, `pull` and `diff`. Second instances are in a module.

mod instances;

use std::fs;
use std::path::Path;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::Daemon;
use kctl_tests::go::{self, Mode};
use kctl_tests::newcomer::new_node_in;
use kctl_tests::shapes::stop_kong;
use kctl_tests::shapes::{reshape, text};
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

/// Runs kctl in the test's directory.
fn run(cluster: &Cluster, words: &str) -> KctlOutput {
    let words: Vec<&str> = words.split_whitespace().collect();
    cluster
        .command(&words)
        .current_dir(cluster.temp())
        .output()
        .unwrap()
        .into()
}

fn run_json(cluster: &Cluster, words: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{words} -o json")).ok()).unwrap()
}

fn write(root: &Path, path: &str, text: &str) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// The only node of the group prod. It has no database.
struct Prod {
    node: Value,
    _agent: Daemon,
}

impl Prod {
    fn join(cluster: &Cluster) -> Self {
        let (home, agent) = new_node_in(cluster, "prod-1", "prod");
        let node = json!({"kong": cluster.nodes()[0]["kong"], "conf": home.join("kong.conf"), "prefix": home.join("prefix")});
        write(
            &home,
            "kong.yml",
            "_format_version: '3.0'\nservices: [{ name: s, url: 'http://127.0.0.1:9' }]\n",
        );
        reshape(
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
            let node = run(cluster, "node get prod-1 -o json").out;
            serde_json::from_str::<Value>(&node)
                .ok()
                .filter(|node| node["ready"] == true)
        });
        prod
    }
}

impl Drop for Prod {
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
    let prod = Prod::join(&cluster);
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
    assert_eq!((digest("prod"), servers().len()), (digest("default"), 1));

    run(&cluster, "plugin remove my-auth --group prod --yes").ok();
    assert!(servers().is_empty());
    assert!(
        !fs::read_to_string(text(&prod.node, "conf"))
            .unwrap()
            .contains("pluginserver")
    );
}

#[test]
fn a_promotion_installs_the_settled_release_under_the_rules_of_the_target() {
    const PROMOTE: &str = "plugin promote x --from default --group prod";
    let cluster = Cluster::start(1, 1);
    let prod = Prod::join(&cluster);
    let run = |words: &str| run(&cluster, words);
    let digest = |group: &str| {
        run_json(&cluster, &format!("plugin get x --group {group}"))["digest"].clone()
    };
    let dict = Some("[nginx]\nnginx_http_lua_shared_dict = \"x_cache 1m\"\n");
    for version in ["1.0.0", "2.0.0"] {
        plugins::needs_dict(cluster.temp(), "x", version, "x_cache", dict);
    }
    write(
        cluster.temp(),
        "x-1.0.0/kong/plugins/x/more.lua",
        "return require 'resty.http'",
    );
    write(cluster.temp(), "x-1.0.0/resty/http.lua", "return {}");
    run("plugin keygen").ok();
    run("group set prod --signed-by kctl.pub").ok();
    run(PROMOTE).fails_with("PLUGIN_NOT_INSTALLED");

    // The signature can be added without the sources, and the nginx settings and the consent to shadow follow.
    run("plugin install x-1.0.0 --all-nodes --set-nginx --allow-shadow").ok();
    run("plugin promote x --from default --all-nodes").fails_with("both the source and the target");
    run(PROMOTE).fails_with("SIGNATURE_MISSING");
    assert!(
        run("plugin pull x --file x.rock")
            .ok()
            .contains("--allow-shadow")
    );
    run("plugin sign x.rock --key kctl.key --allow-shadow").ok();
    run(&format!("{PROMOTE} --signature x.rock.minisig --dry-run")).ok();
    run(PROMOTE).fails_with("SIGNATURE_MISSING");
    run(&format!("{PROMOTE} --signature x.rock.minisig")).ok();
    assert_eq!(digest("prod"), digest("default"));
    assert!(
        fs::read_to_string(text(&prod.node, "conf"))
            .unwrap()
            .contains("x_cache 1m")
    );
    assert!(run(PROMOTE).ok().contains("nothing to do"));

    // Neither a running nor a failed rollout gets further.
    run("plugin sign x-2.0.0 --key kctl.key").ok();
    let id = run("plugin install x-2.0.0 --all-nodes --bake 1h --detach").ok();
    run(PROMOTE).fails_with("PLUGIN_BUSY");
    run(&format!("operation abort {id}"));
    cluster.wait_ended(id.trim());
    let old = run(PROMOTE);
    assert!(
        old.err.contains("x 2.0.0 in default ended as Aborted"),
        "{old:?}"
    );
    assert!(old.out.contains("nothing to do"), "{old:?}");
    run("plugin promote x@2.0.0 --from default --group prod").fails_with("runs x 1.0.0, not 2.0.0");

    run("plugin install x-2.0.0 --all-nodes").ok();
    run("plugin pin x --group prod").ok();
    run(PROMOTE).fails_with("PLUGIN_PINNED");
    run("plugin unpin x --group prod").ok();
    let as_operator_of = |group: &str| {
        let created = run_json(
            &cluster,
            &format!("auth token create --role operator --group {group}"),
        );
        let mut kctl = cluster.command(&PROMOTE.split(' ').collect::<Vec<_>>());
        KctlOutput::from(
            kctl.env("KCTL_TOKEN", text(&created, "token"))
                .output()
                .unwrap(),
        )
    };
    as_operator_of("default").fails_with("GROUP_NOT_ALLOWED");
    assert!(
        as_operator_of("prod")
            .ok()
            .contains("x 2.0.0 is loaded on 1/1")
    );
    assert_eq!(digest("prod"), digest("default"));

    run("plugin undo x --all-nodes --yes").ok();
    run(PROMOTE).fails_with("DOWNGRADE");
    run(&format!("{PROMOTE} --allow-downgrade --dry-run")).ok();
}

#[test]
fn a_pulled_rock_is_the_release_and_a_diff_names_files_and_fields() {
    let cluster = Cluster::start(1, 1);
    let run = |words: &str| run(&cluster, words);
    let source = |version: &str, fields: &str, more: &[(&str, &str)]| {
        let root = plugins::with_code(
            cluster.temp(),
            "x",
            version,
            "local lib = require 'acme.lib'",
        );
        let schema = format!(
            "return {{ name = 'x', fields = {{ {{ config = {{ type = 'record', fields = {{ {fields} }} }} }} }} }}"
        );
        write(&root, "acme/lib.lua", "return {}");
        for (path, text) in [("schema.lua", schema.as_str())].iter().chain(more) {
            write(&root, &format!("kong/plugins/x/{path}"), text);
        }
    };
    source(
        "1.0.0",
        "{ gone = { type = 'string' } }, { same = { type = 'boolean' } }, { ttl = { type = 'integer', default = 5 } },
         { hosts = { type = 'array', elements = { type = 'string' } } }",
        &[("a.test.lua", "return 1"), ("data/words.txt", "a\n"), ("logo.bin", "\0a")],
    );
    source(
        "2.0.0",
        "{ same = { type = 'boolean', required = false } }, { ttl = { type = 'number', default = 0.5, required = true } },
         { hosts = { type = 'array', elements = { type = 'record', fields = { { port = { type = 'integer' } } } } } }",
        &[("data/words.txt", "a\n"), ("logo.bin", "\0b"), ("new.lua", "return 2\n")],
    );
    run("plugin keygen").ok();
    run("plugin sign x-1.0.0 --key kctl.key").ok();
    run("plugin install x-1.0.0 --all-nodes --as-version 1.0.0-rc.1").ok();
    let digest = run_json(&cluster, "plugin get x")["digest"].clone();

    run("plugin diff x x-1.0.0 --exit-code").ok();
    assert_eq!(run("plugin diff x x-2.0.0 --exit-code").code, 2);
    let shown = run("plugin diff x x-2.0.0").ok();
    for part in [
        "+return 2\n",
        "Binary files",
        "type: \"integer\" → \"number\", required: false → true, default: 5 → 0.5",
    ] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    let diff = run_json(&cluster, "plugin diff x x-2.0.0");
    let listed = |key: &str| -> String {
        let changes = diff[key].as_array().unwrap().iter();
        changes
            .map(|c| {
                format!(
                    "{} {}; ",
                    text(c, "change"),
                    text(c, "path").replace("kong/plugins/x/", "")
                )
            })
            .collect()
    };
    assert_eq!(
        listed("files"),
        "removed a.test.lua; changed handler.lua; changed logo.bin; added new.lua; changed schema.lua; "
    );
    assert_eq!(
        listed("fields"),
        "removed config.gone; changed config.hosts[]; added config.hosts[].port; changed config.ttl; "
    );
    write(
        cluster.temp(),
        "x-2.0.0/kong/plugins/x/schema.lua",
        "error('no')",
    );
    assert!(
        run("plugin diff x x-2.0.0")
            .ok()
            .contains("cannot compare fields")
    );
    plugins::good(cluster.temp(), "y", "1.0.0");
    run("plugin diff x y-1.0.0").fails_with("NAME_MISMATCH");

    run("plugin remove x --all-nodes --yes").ok();
    run("plugin pull x").fails_with("PLUGIN_NOT_INSTALLED");
    run("plugin pull x@3").fails_with("it has 1.0.0-rc.1");
    let pulled = run_json(&cluster, "plugin pull x@1.0.0-rc.1");
    let rock = text(&pulled, "file");
    assert_eq!(
        pulled["install_options"],
        json!(["--as-version 1.0.0-rc.1"])
    );
    assert_eq!(
        run_json(&cluster, &format!("plugin pack {rock} --file again.rock"))["digest"],
        digest
    );
    let read = |name: &str| fs::read_to_string(cluster.temp().join(name)).unwrap();
    assert_eq!(read(&format!("{rock}.minisig")), read("x-1.0.0.minisig"));
}
