//! An upgrade takes each rock from the server that the installed one came from, even if another
//! server has a higher version under the same name.

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::output::assert_contains;
use kctl_tests::rocks::{TestRock, WebServer, write_files};

use super::assert_fails_with;
use super::cluster::kctl;

/// Runs a command line with these servers in the configuration. `http://luarocks.org` is the
/// directory `public`.
fn kctl_with_servers(cluster: &Cluster, servers: &str, line: &str) -> KctlOutput {
    let config = cluster.temp().join("rocks.toml");
    let context = std::fs::read_to_string(cluster.dir.join("kctl.toml")).unwrap();
    std::fs::write(
        &config,
        format!("{context}\n[rocks]\nservers = [{servers}]"),
    )
    .unwrap();
    let proxy = WebServer::start(&cluster.temp().join("public"), None);

    let mut command = cluster.command(&Vec::from_iter(line.split_whitespace()));
    command
        .env("KCTL_CONFIG", config)
        .env("XDG_CACHE_HOME", cluster.temp());
    command
        .env("KCTL_INSECURE", "true")
        .env("http_proxy", &proxy.url)
        .env("https_proxy", &proxy.url)
        .env("no_proxy", "127.0.0.1");
    command.current_dir(cluster.temp()).output().unwrap().into()
}

/// `ROCK VERSION SERVER` for each rock of the plugin `guard`, with each server's directory name.
fn rock_origins(cluster: &Cluster) -> String {
    let plugin = cluster.json(&["plugin", "get", "guard"]);
    let mut rocks = plugin["libraries"].as_array().unwrap().clone();
    // A plugin that was installed from a path has no origin.
    if plugin["origin"].is_object() {
        rocks.insert(0, plugin["origin"].clone());
    }

    let mut origins = Vec::new();
    for rock in &rocks {
        let name = rock["rock"].as_str().unwrap();
        let version = rock["version"].as_str().unwrap();
        let server = rock["server"].as_str().unwrap().rsplit('/').next().unwrap();
        origins.push(format!("{name} {version} {server}"));
    }
    origins.join(", ")
}

#[test]
fn every_upgrade_keeps_the_servers_of_the_plugin_and_of_its_libraries() {
    let cluster = Cluster::start(1, 1);
    let publish = |server: &str, rock: TestRock| {
        rock.publish(&cluster.temp().join(server));
    };
    let guard = |version: &str| TestRock::plugin("guard", version, &["middle"], None);
    let assert_versions = |guard: &str, bottom: &str| {
        let expected = format!(
            "kong-plugin-guard {guard} private, middle 1-1 private, bottom {bottom} libraries"
        );
        assert_eq!(rock_origins(&cluster), expected);
    };
    publish("private", guard("1-1"));
    publish("private", TestRock::library("middle", "1-1", &["bottom"]));
    publish("libraries", TestRock::library("bottom", "1-1", &[]));
    kctl(
        &cluster,
        "plugin install kong-plugin-guard --all-nodes --rocks-server private --rocks-server \
         libraries",
    )
    .ok();
    assert_versions("1-1", "1-1");

    // Higher versions on another server are ignored, although it comes first in the configuration.
    for version in ["2-1", "3-1", "4-1", "5-1", "99-1"] {
        publish("public", guard(version));
    }
    for name in ["middle", "bottom"] {
        publish("public", TestRock::library(name, "99-1", &[]));
    }

    let run = |line: &str| kctl_with_servers(&cluster, "'public', 'private'", line);
    assert_eq!(run("plugin outdated -o name").ok(), "");
    assert_fails_with(
        &run("plugin upgrade guard@99"),
        &["ROCK_NOT_FOUND", "came from", "--rocks-server"],
    );

    // `upgrade`, `install` and `apply` all use the original servers.
    publish("private", guard("2-1"));
    publish("libraries", TestRock::library("bottom", "2-1", &[]));
    run("plugin upgrade guard").ok();
    assert_versions("2-1", "2-1");

    publish("private", guard("3-1"));
    kctl_with_servers(&cluster, "", "plugin install kong-plugin-guard --all-nodes").ok();
    assert_versions("3-1", "2-1");
    for (version, source) in [("4", ""), ("5", ", source: kong-plugin-guard")] {
        publish("private", guard(&format!("{version}-1")));
        let file = format!(
            "_format_version: '3.0'\n\
             _kctl: {{plugins: [{{name: guard, version: '{version}'{source}}}]}}\n"
        );
        std::fs::write(cluster.temp().join("kong.yaml"), file).unwrap();
        run("apply -f kong.yaml --yes").ok();
        assert_versions(&format!("{version}-1"), "2-1");
    }

    // If an original server is gone, only `--rocks-server` switches to another.
    publish("private", guard("6-1"));
    std::fs::remove_dir_all(cluster.temp().join("libraries")).unwrap();
    assert_fails_with(
        &run("plugin upgrade guard"),
        &["DOWNLOAD_FAILED", "the installed bottom came from"],
    );
    run("plugin upgrade guard --rocks-server public").ok();
    assert_eq!(
        rock_origins(&cluster),
        "kong-plugin-guard 99-1 public, middle 99-1 public"
    );
}

#[test]
fn a_plugin_from_a_path_keeps_its_libraries_and_is_not_found_on_the_public_server() {
    let cluster = Cluster::start(1, 1);
    let path = |name: &str| cluster.temp().join(name);
    let run = |line: &str| kctl_with_servers(&cluster, "'private', 'http://luarocks.org'", line);
    let write = |version: &str| {
        let guard = TestRock::plugin("guard", version, &["middle"], None);
        write_files(
            &path(&format!("v{version}")),
            &[guard.files.clone(), vec![guard.rockspec()]].concat(),
        );
    };

    // The public server has impostors of the plugin and its library, with the version 99.
    TestRock::library("middle", "1-1", &[]).publish(&path("libraries"));
    TestRock::library("other", "1-1", &[]).publish(&path("private"));
    TestRock::library("middle", "99-1", &[]).publish(&path("public"));
    TestRock::plugin("guard", "99-1", &[], None).publish(&path("public"));

    // Only the first install names the library's server. The second one remembers it.
    write("1.0.0-1");
    run("plugin install ./v1.0.0-1 --as-version 1.0.0 --all-nodes --rocks-server libraries").ok();
    write("2.0.0-1");
    run("plugin install ./v2.0.0-1 --as-version 2.0.0 --all-nodes").ok();
    assert_eq!(rock_origins(&cluster), "middle 1-1 libraries");

    assert_fails_with(
        &run("plugin upgrade guard"),
        &["ROCK_NOT_FOUND", "not installed by name"],
    );
    run("plugin upgrade guard --rocks-server http://luarocks.org").ok();
}

#[test]
fn an_upgrade_keeps_the_namespace() {
    let cluster = Cluster::start(1, 1);
    let publish = |server: &str, rock: TestRock| {
        rock.publish(&cluster.temp().join(server));
    };
    let guard = |version: &str| TestRock::plugin("guard", version, &["acl"], None);

    // Both servers have rocks of version 99 outside any namespace, which must never be chosen.
    for server in ["server", "moved"] {
        publish(server, guard("99-1"));
        publish(server, TestRock::library("acl", "99-1", &[]));
        publish(
            &format!("{server}/manifests/bob"),
            TestRock::library("acl", "1-1", &[]),
        );
    }

    publish("server/manifests/alice", guard("1-1"));
    kctl(
        &cluster,
        "plugin install alice/kong-plugin-guard bob/acl --all-nodes --rocks-server server",
    )
    .ok();

    publish("server/manifests/alice", guard("2-1"));
    assert_contains(
        &kctl(&cluster, "plugin outdated").ok(),
        "alice/kong-plugin-guard",
    );
    assert_fails_with(
        &kctl(&cluster, "plugin upgrade bob/kong-plugin-guard"),
        &["PLUGIN_NOT_INSTALLED"],
    );

    kctl(&cluster, "plugin upgrade alice/kong-plugin-guard").ok();
    assert_eq!(
        rock_origins(&cluster),
        "alice/kong-plugin-guard 2-1 server, bob/acl 1-1 server"
    );

    // On another server, the rocks still come from the same namespaces.
    publish("moved/manifests/alice", guard("3-1"));
    kctl(&cluster, "plugin upgrade guard --rocks-server moved").ok();
    assert_eq!(
        rock_origins(&cluster),
        "alice/kong-plugin-guard 3-1 moved, bob/acl 1-1 moved"
    );
}
