//! `kctl plugin export`, which writes plugins as a plain Lua tree for an image, together with a
//! `kong.env` that has the variables to load them.

mod images;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary, proxy_header};
use kctl_tests::container::Pod;
use kctl_tests::kong_nodes::{attach, use_on_route};
use kctl_tests::local_kong::path_with_kong;
use kctl_tests::output::assert_contains;
use kctl_tests::rocks::{TestRock, write_files};
use kctl_tests::{plugins, until};

/// Runs `kctl plugin export` in `dir`, with a strict umask. It looks for Kong in `search_path`.
fn export(dir: &Path, search_path: &str, line: &str) -> KctlOutput {
    export_in_image(dir, search_path, &[], line)
}

/// As [`export`], with the variables of an image. Its `/etc` is `etc` in `dir`.
fn export_in_image(
    dir: &Path,
    search_path: &str,
    variables: &[(&str, &str)],
    line: &str,
) -> KctlOutput {
    let mut command = Command::new("/bin/sh");
    command
        .args([
            "-c",
            &format!("umask 077; exec \"$0\" plugin export {line}"),
        ])
        .arg(kctl_binary());
    command
        .current_dir(dir)
        .env("PATH", search_path)
        .env("KCTL_TEST_ETC", dir.join("etc"))
        .envs(variables.iter().copied())
        .env("KCTL_CONFIG", "/dev/null")
        .output()
        .unwrap()
        .into()
}

/// All files with their content. Checks that everybody can read them.
fn read_tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents = BTreeMap::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        let mode = fs::symlink_metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            mode,
            if path.is_dir() { 0o755 } else { 0o644 },
            "{}",
            path.display()
        );
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap();
            pending.extend(entries.map(|entry| entry.unwrap().path()));
        } else {
            let relative = path.strip_prefix(dir).unwrap().to_owned();
            contents.insert(relative, fs::read(&path).unwrap());
        }
    }
    contents
}

/// Writes the library `acme` with this Lua text into the directory `name`.
fn write_library(root: &Path, name: &str, text: &str) {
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
    let search_path = path_with_kong(&cluster.nodes()[0].kong);
    let code_with_library = "local acme = require 'acme'\n\
        function Handler:access() kong.response.set_header('x-NAME', acme) end";

    // The installed releases only allow configuring the plugins. The pods get the exported ones.
    for name in ["one", "two"] {
        cluster.install(&plugins::working(root, name, "0.1.0")).ok();
        plugins::with_code(root, name, "1.0.0", code_with_library);
    }
    use_on_route(&cluster, "one");
    attach(&cluster, "two");
    write_library(root, "lib", "return 'shared'");

    let output = export(root, &search_path, "one-1.0.0 two-1.0.0 lib --to out");
    assert!(
        output.stderr.contains("✔ loaded     in a scratch Kong"),
        "{output:?}"
    );
    output.ok();
    let variables = fs::read_to_string(root.join("out/kong.env")).unwrap();

    // kong.env must work if a shell reads it, and if its values are taken with their quotes.
    for is_literal in [false, true] {
        let mut pod = Pod::new(&cluster, &format!("pod-{is_literal}"));
        for (name, value) in variables.lines().filter_map(|line| line.split_once('=')) {
            pod.set_variable(name, value);
        }
        let source_env_file = if is_literal {
            ""
        } else {
            "set -a; . ../out/kong.env;"
        };
        let _container = pod.spawn(pod.command(&[
            "sh",
            "-ec",
            &format!("{source_env_file} exec {} start", pod.kong()),
        ]));
        for name in ["x-one", "x-two"] {
            assert_eq!(
                until(name, || proxy_header(&pod.node, "/r", name)),
                "shared"
            );
        }
    }
}

#[test]
fn a_failed_export_leaves_the_former_one_unchanged() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let search_path = path_with_kong(&cluster.nodes()[0].kong);

    // Each source goes into a directory `NAME-VERSION`. Three plugins need the library `acme`, of
    // which `old` and `new` are different copies.
    plugins::working(root, "good", "1.0.0");
    plugins::working(root, "good", "2.0.0");
    plugins::with_code(
        root,
        "lazy",
        "1.0.0",
        "function Handler:access() require 'acme' end",
    );
    plugins::with_code(root, "other", "1.0.0", "require 'acme'");
    plugins::broken_init_worker(root, "late", "1.0.0");
    write_library(root, "old", "return 1");
    write_library(root, "new", "return 2");
    let rock = TestRock::plugin("rocky", "1.0-1", &["acme"], None).publish(&root.join("server"));
    export(root, &search_path, "good-1.0.0 --to out").ok();
    let before = read_tree(&root.join("out"));

    for (line, expected_text) in [
        ("lazy-1.0.0", "lazy requires acme"),
        (rock.to_str().unwrap(), "MISSING_DEPENDENCY"),
        ("lazy-1.0.0 old other-1.0.0 new", "MODULE_CONFLICT"),
        ("good-1.0.0 good-2.0.0", "twice"),
        ("other-1.0.0 --no-lint", "module 'acme' not found"),
        ("good-2.0.0 late-1.0.0-init", "init_worker went wrong"),
        ("good-2.0.0 --lua-dir '/a;b'", "LUA_DIR_UNUSABLE"),
    ] {
        export(root, &search_path, &format!("{line} --to out")).fails_with(expected_text);
        assert_eq!(read_tree(&root.join("out")), before, "{line}");
    }
    export(root, &search_path, "good-2.0.0 --to old").fails_with("DIRECTORY_NOT_EMPTY");

    // With weaker checks these exports pass, and each replaces the one before.
    export(
        root,
        &search_path,
        "lazy-1.0.0 --policy DEPENDENCY=warning --to out",
    )
    .ok();
    let output = export(
        root,
        &search_path,
        "late-1.0.0-init --preflight parse --to out",
    );
    assert!(output.stderr.contains("✔ parsed "), "{output:?}");
    assert!(!output.stderr.contains("in a scratch Kong"), "{output:?}");
    output.ok();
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
    let export_to = |dir: &str, flags: &str| {
        export(root, "/nowhere", &format!("{line} --to {dir} {flags}")).ok();
        read_tree(&root.join(dir))
    };

    let first = export_to("first", "--lock kctl.lock");
    TestRock::library("acme", "2.0-1", &[]).publish(&server);
    assert_eq!(export_to("second", "--lock kctl.lock"), first);
    assert_ne!(
        export_to("second", "")[Path::new("acme.lua")],
        first[Path::new("acme.lua")]
    );
    assert_eq!(
        String::from_utf8_lossy(&first[Path::new("kong.env")]),
        "KONG_LUA_PACKAGE_PATH=\";/opt/plugins/?.lua;/opt/plugins/?/init.lua;;\"\n\
         KONG_PLUGINS=bundled,rocky\n"
    );
}

#[test]
fn installed_releases_are_exported_like_their_sources() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let search_path = path_with_kong(&cluster.nodes()[0].kong);
    let dict = Some("[nginx]\nnginx_http_lua_shared_dict = \"cache 1m\"\n");
    let source = plugins::with_shared_dict(root, "cached", "1.0.0", "cache", dict);
    cluster.install_with(&source, &["--set-nginx"]).ok();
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
    export(root, &search_path, "cached-1.0.0 --lua-dir /opt/x --to out").ok();
    assert_eq!(read_tree(&installed), read_tree(&root.join("out")));
    assert_contains(
        &fs::read_to_string(installed.join("kong.env")).unwrap(),
        "KONG_NGINX_HTTP_LUA_SHARED_DICT='cache 1m'\n",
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
