//! A command that replaces a plugin takes each rock from the server that it came from.

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::rocks::{TestRock, WebServer, write_files};

use super::cluster::kctl;
use super::refused;

/// Runs a command line with these servers in the configuration. `http://luarocks.org` is the directory `public`.
fn configured(cluster: &Cluster, servers: &str, line: &str) -> KctlOutput {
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
        .env("http_proxy", &proxy.url)
        .env("https_proxy", &proxy.url)
        .env("no_proxy", "127.0.0.1");
    command.current_dir(cluster.temp()).output().unwrap().into()
}

/// `ROCK VERSION SERVER` for each rock of the plugin `guard`, with the last word of the server.
fn rocks(cluster: &Cluster) -> String {
    let plugin = cluster.json(&["plugin", "get", "guard"]);
    let all = plugin["origin"].as_object().into_iter();
    let all = all.chain(
        plugin["libraries"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|rock| rock.as_object()),
    );
    let lines = all.map(|rock| {
        ["rock", "version"]
            .map(|key| rock[key].as_str().unwrap())
            .join(" ")
            + " "
            + rock["server"].as_str().unwrap().rsplit('/').next().unwrap()
    });
    lines.collect::<Vec<_>>().join(", ")
}

#[test]
fn every_upgrade_keeps_the_servers_of_the_plugin_and_of_its_libraries() {
    let cluster = Cluster::start(1, 1);
    let publish = |server: &str, rock: TestRock| drop(rock.publish(&cluster.temp().join(server)));
    let guard = |version: &str| TestRock::plugin("guard", version, &["middle"], None);
    let expect = |guard: &str, bottom: &str| {
        let expected = format!(
            "kong-plugin-guard {guard} private, middle 1-1 private, bottom {bottom} libraries"
        );
        assert_eq!(rocks(&cluster), expected);
    };
    publish("private", guard("1-1"));
    publish("private", TestRock::library("middle", "1-1", &["bottom"]));
    publish("libraries", TestRock::library("bottom", "1-1", &[]));
    kctl(
        &cluster,
        "plugin install kong-plugin-guard --all-nodes --rocks-server private --rocks-server libraries",
    )
    .ok();
    expect("1-1", "1-1");

    ["2-1", "3-1", "4-1", "5-1", "99-1"]
        .iter()
        .for_each(|version| publish("public", guard(version)));
    ["middle", "bottom"]
        .iter()
        .for_each(|name| publish("public", TestRock::library(name, "99-1", &[])));
    let run = |line: &str| configured(&cluster, "'public', 'private'", line);
    assert_eq!(run("plugin outdated -o name").ok(), "");
    refused(
        &run("plugin upgrade guard@99"),
        &["ROCK_NOT_FOUND", "came from", "--rocks-server"],
    );

    publish("private", guard("2-1"));
    publish("libraries", TestRock::library("bottom", "2-1", &[]));
    run("plugin upgrade guard").ok();
    expect("2-1", "2-1");
    publish("private", guard("3-1"));
    configured(&cluster, "", "plugin install kong-plugin-guard --all-nodes").ok();
    expect("3-1", "2-1");
    for (version, source) in [("4", ""), ("5", ", source: kong-plugin-guard")] {
        publish("private", guard(&format!("{version}-1")));
        let file = format!(
            "_format_version: '3.0'\n_kctl: {{plugins: [{{name: guard, version: '{version}'{source}}}]}}\n"
        );
        std::fs::write(cluster.temp().join("kong.yaml"), file).unwrap();
        run("apply -f kong.yaml --yes").ok();
        expect(&format!("{version}-1"), "2-1");
    }

    publish("private", guard("6-1"));
    std::fs::remove_dir_all(cluster.temp().join("libraries")).unwrap();
    refused(
        &run("plugin upgrade guard"),
        &["DOWNLOAD_FAILED", "the installed bottom came from"],
    );
    run("plugin upgrade guard --rocks-server public").ok();
    assert_eq!(
        rocks(&cluster),
        "kong-plugin-guard 99-1 public, middle 99-1 public"
    );
}

#[test]
fn a_plugin_from_a_path_keeps_its_libraries_and_is_not_found_on_the_public_server() {
    let cluster = Cluster::start(1, 1);
    let path = |name: &str| cluster.temp().join(name);
    let run = |line: &str| configured(&cluster, "'private', 'http://luarocks.org'", line);
    let write = |version: &str| {
        let guard = TestRock::plugin("guard", version, &["middle"], None);
        write_files(
            &path(&format!("v{version}")),
            &[guard.files.clone(), vec![guard.rockspec()]].concat(),
        );
    };
    TestRock::library("middle", "1-1", &[]).publish(&path("libraries"));
    TestRock::library("other", "1-1", &[]).publish(&path("private"));
    TestRock::library("middle", "99-1", &[]).publish(&path("public"));
    TestRock::plugin("guard", "99-1", &[], None).publish(&path("public"));

    write("1.0.0-1");
    run("plugin install ./v1.0.0-1 --as-version 1.0.0 --all-nodes --rocks-server libraries").ok();
    write("2.0.0-1");
    run("plugin install ./v2.0.0-1 --as-version 2.0.0 --all-nodes").ok();
    assert_eq!(rocks(&cluster), "middle 1-1 libraries");

    refused(
        &run("plugin upgrade guard"),
        &["ROCK_NOT_FOUND", "not installed by name"],
    );
    run("plugin upgrade guard --rocks-server http://luarocks.org").ok();
}

#[test]
fn an_upgrade_keeps_the_namespace() {
    let cluster = Cluster::start(1, 1);
    let publish = |server: &str, rock: TestRock| drop(rock.publish(&cluster.temp().join(server)));
    let guard = |version: &str| TestRock::plugin("guard", version, &["acl"], None);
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
    assert!(
        kctl(&cluster, "plugin outdated")
            .ok()
            .contains("alice/kong-plugin-guard")
    );
    refused(
        &kctl(&cluster, "plugin upgrade bob/kong-plugin-guard"),
        &["PLUGIN_NOT_INSTALLED"],
    );
    kctl(&cluster, "plugin upgrade alice/kong-plugin-guard").ok();
    assert_eq!(
        rocks(&cluster),
        "alice/kong-plugin-guard 2-1 server, bob/acl 1-1 server"
    );

    publish("moved/manifests/alice", guard("3-1"));
    kctl(&cluster, "plugin upgrade guard --rocks-server moved").ok();
    assert_eq!(
        rocks(&cluster),
        "alice/kong-plugin-guard 3-1 moved, bob/acl 1-1 moved"
    );
}
