//! `kctl plugin export`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, header, kctl_binary};
use kctl_tests::container::Pod;
use kctl_tests::lone::path_with_kong;
use kctl_tests::rocks::{TestRock, write_files};
use kctl_tests::shapes::{attach, use_on_route};
use kctl_tests::{plugins, until};

/// Runs `kctl plugin export` in `dir`, with a strict umask. `path`: where it looks for Kong.
fn export(dir: &Path, path: &str, line: &str) -> KctlOutput {
    let mut command = Command::new("/bin/sh");
    command
        .args([
            "-c",
            &format!("umask 077; exec \"$0\" plugin export {line}"),
        ])
        .arg(kctl_binary());
    command
        .current_dir(dir)
        .env("PATH", path)
        .env("KCTL_CONFIG", "/dev/null")
        .output()
        .unwrap()
        .into()
}

/// All files with their content. Checks that everybody can read them.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut open = vec![dir.to_owned()];
    while let Some(path) = open.pop() {
        let mode = fs::symlink_metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            mode,
            if path.is_dir() { 0o755 } else { 0o644 },
            "{}",
            path.display()
        );
        match fs::read_dir(&path) {
            Ok(entries) => open.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) => drop(found.insert(
                path.strip_prefix(dir).unwrap().to_owned(),
                fs::read(&path).unwrap(),
            )),
        }
    }
    found
}

fn library(root: &Path, name: &str, text: &str) {
    let rock = TestRock {
        files: vec![("acme.lua".into(), text.into())],
        ..TestRock::library("acme", "1.0-1", &[])
    };
    write_files(
        &root.join(name),
        &[vec![rock.rockspec()], rock.files].concat(),
    );
}

#[test]
fn kong_serves_an_export_with_its_variables_from_a_shell_or_taken_literally() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let path = path_with_kong(&cluster.nodes()[0]);
    let uses = "local acme = require 'acme'\nfunction Handler:access() kong.response.set_header('x-NAME', acme) end";
    for name in ["one", "two"] {
        cluster.install(&plugins::good(root, name, "0.1.0")).ok();
        plugins::with_code(root, name, "1.0.0", uses);
    }
    use_on_route(&cluster, "one");
    attach(&cluster, "two");
    library(root, "lib", "return 'shared'");

    let exported = export(root, &path, "one-1.0.0 two-1.0.0 lib --to out");
    assert!(
        exported.err.contains("✔ loaded     in a scratch Kong"),
        "{exported:?}"
    );
    exported.ok();
    let variables = fs::read_to_string(root.join("out/kong.env")).unwrap();
    for is_literal in [false, true] {
        let mut pod = Pod::new(&cluster, &format!("pod-{is_literal}"));
        variables
            .lines()
            .filter_map(|line| line.split_once('='))
            .for_each(|(name, value)| pod.set(name, value));
        let read = if is_literal {
            ""
        } else {
            "set -a; . ../out/kong.env;"
        };
        let _container =
            pod.spawn(pod.command(&["sh", "-ec", &format!("{read} exec {} start", pod.kong())]));
        for name in ["x-one", "x-two"] {
            assert_eq!(until(name, || header(&pod.node, "/r", name)), "shared");
        }
    }
}

#[test]
fn what_kong_could_not_load_leaves_the_former_export_alone() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let path = path_with_kong(&cluster.nodes()[0]);
    plugins::good(root, "good", "1.0.0");
    plugins::good(root, "good", "2.0.0");
    plugins::with_code(
        root,
        "lazy",
        "1.0.0",
        "function Handler:access() require 'acme' end",
    );
    plugins::with_code(root, "other", "1.0.0", "require 'acme'");
    plugins::broken_init_worker(root, "late", "1.0.0");
    library(root, "old", "return 1");
    library(root, "new", "return 2");
    let rock = TestRock::plugin("rocky", "1.0-1", &["acme"], None).publish(&root.join("server"));
    export(root, &path, "good-1.0.0 --to out").ok();
    let before = files(&root.join("out"));

    for (line, words) in [
        ("lazy-1.0.0", "lazy requires acme"),
        (rock.to_str().unwrap(), "MISSING_DEPENDENCY"),
        ("lazy-1.0.0 old other-1.0.0 new", "MODULE_CONFLICT"),
        ("good-1.0.0 good-2.0.0", "twice"),
        ("other-1.0.0 --no-lint", "module 'acme' not found"),
        ("good-2.0.0 late-1.0.0-init", "init_worker went wrong"),
        ("good-2.0.0 --lua-dir '/a;b'", "LUA_DIR_UNUSABLE"),
    ] {
        export(root, &path, &format!("{line} --to out")).fails_with(words);
        assert_eq!(files(&root.join("out")), before, "{line}");
    }
    export(root, &path, "good-2.0.0 --to old").fails_with("DIRECTORY_NOT_EMPTY");

    export(
        root,
        &path,
        "lazy-1.0.0 --policy DEPENDENCY=warning --to out",
    )
    .ok();
    export(root, &path, "late-1.0.0-init --preflight parse --to out").ok();
    assert_eq!(
        fs::read_dir(root.join("out/kong/plugins")).unwrap().count(),
        1
    );
}

#[test]
fn a_lock_gives_the_same_bytes_after_a_newer_library_appears() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    let server = temp.path().join("server");
    TestRock::plugin("rocky", "1.0-1", &["acme"], Some("acme")).publish(&server);
    TestRock::library("acme", "1.0-1", &[]).publish(&server);
    let line = format!(
        "kong-plugin-rocky --rocks-server file://{} --lua-dir /opt/plugins --kong 3.4",
        server.display()
    );
    let into = |dir: &str, more: &str| {
        export(root, "/nowhere", &format!("{line} --to {dir} {more}")).ok();
        files(&root.join(dir))
    };

    let first = into("first", "--lock kctl.lock");
    TestRock::library("acme", "2.0-1", &[]).publish(&server);
    assert_eq!(into("second", "--lock kctl.lock"), first);
    assert_ne!(
        into("second", "")[Path::new("acme.lua")],
        first[Path::new("acme.lua")]
    );
    assert_eq!(
        String::from_utf8_lossy(&first[Path::new("kong.env")]),
        "KONG_LUA_PACKAGE_PATH=\";/opt/plugins/?.lua;/opt/plugins/?/init.lua;;\"\nKONG_PLUGINS=bundled,rocky\n"
    );
}

#[test]
fn installed_releases_are_exported_like_their_sources() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let path = path_with_kong(&cluster.nodes()[0]);
    let dict = Some("[nginx]\nnginx_http_lua_shared_dict = \"cache 1m\"\n");
    let source = plugins::needs_dict(root, "cached", "1.0.0", "cache", dict);
    cluster
        .kctl(&[
            "plugin",
            "install",
            source.to_str().unwrap(),
            "--all-nodes",
            "--set-nginx",
        ])
        .ok();
    let installed = root.join("installed");

    cluster
        .kctl(&[
            "plugin",
            "export",
            "--installed",
            "--lua-dir",
            "/opt/x",
            "--to",
            installed.to_str().unwrap(),
        ])
        .ok();
    export(root, &path, "cached-1.0.0 --lua-dir /opt/x --to out").ok();
    assert_eq!(files(&installed), files(&root.join("out")));
    assert!(
        fs::read_to_string(installed.join("kong.env"))
            .unwrap()
            .contains("KONG_NGINX_HTTP_LUA_SHARED_DICT='cache 1m'\n")
    );

    cluster
        .kctl(&[
            "plugin",
            "export",
            "--installed",
            "--group",
            "typo",
            "--to",
            installed.to_str().unwrap(),
        ])
        .fails_with("GROUP_NOT_FOUND");
}
