//! Root keeps its own files, and the programs that it runs, where no other user can change them.
//!
//! A [`Site`] is a cluster with one node as Kong's package sets it up: the agent runs as root, and
//! Kong has a user of its own. The agent stores plugins in its Lua directory (`lua_dir`). For a
//! plugin in Go, that directory also holds the server and its keeper, which root runs.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::kctl_binary;
use kctl_tests::go::{self, Mode};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::local_kong::LocalKong;
use kctl_tests::packaged::{Master, can_switch_users, chown_to_kong, write_with_mode};
use kctl_tests::process::kill;
use kctl_tests::until;

use super::{PLUGIN, Site, run};

/// The copy of kctl that restarts the server of a plugin in Go.
const KEEPER: &str = "kctl-keeper";

/// Starts a node with an auth plugin in Go on its route, and stops its agent. Also returns the
/// path of the keeper's executable.
fn start_with_go_plugin(master: Master) -> Option<(Site, PathBuf)> {
    let mut site = Site::without_agent(master)?;
    if !go::can_build() {
        return None;
    }
    let proxy = site.kong.node.proxy.trim_start_matches("http://");
    restart_with_settings(
        &site.kong.node,
        &[
            ("proxy_listen", proxy),
            ("ssl_cert", ""),
            ("ssl_cert_key", ""),
            ("nginx_main_worker_processes", "1"),
        ],
    );
    site.kong.start_agent();
    site.install("1.0.0").ok();
    site.cluster
        .install(&go::build(site.cluster.temp(), "1.0.0", Mode::Good))
        .ok();
    go::guard_route(&site.kong.node, go::NAME);
    go::wait_until_guarded(std::slice::from_ref(&site.kong.node));

    // Each server has a directory below `run`, which contains its keeper.
    let server_dir = until("one server", || {
        let mut server_dirs = fs::read_dir(Path::new(&site.kong.node.lua_dir).join("run")).unwrap();
        let first = server_dirs.next()?;
        server_dirs.next().is_none().then_some(first)
    });
    site.kong.stop_agent();
    Some((site, server_dir.unwrap().path().join(KEEPER)))
}

#[test]
fn the_agent_moves_out_of_a_lua_directory_that_kongs_user_owns() {
    let Some((mut site, keeper)) = start_with_go_plugin(Master::KongsUser) else {
        return;
    };

    // Kong's user gets the directory, and the keeper is replaced by a script that root must not
    // run.
    let former_dir = PathBuf::from(&site.kong.node.lua_dir);
    fs::remove_file(&keeper).unwrap();
    write_with_mode(
        &keeper,
        &format!("#!/bin/sh\ntouch {}\n", site.path("ran-as-root").display()),
        0o755,
    );
    chown_to_kong(&former_dir);
    for pid in go::processes(&former_dir, KEEPER) {
        kill(&pid.into());
    }

    // The agent moves to a directory of its own, and clients notice nothing.
    let affected_nodes = go::wrong_statuses_during(&[site.kong.node.clone()], || {
        site.kong.start_agent();
        until("the former server to end", || {
            assert!(!site.path("ran-as-root").exists());
            go::processes(&former_dir, go::NAME)
                .is_empty()
                .then_some(())
        });
        site.install("2.0.0").ok();
        let conf = fs::read_to_string(&site.kong.node.conf).unwrap();
        assert!(!conf.contains(former_dir.to_str().unwrap()));
        site.cluster.undo_release(PLUGIN, &[]).ok();
    });
    assert!(affected_nodes.is_empty(), "{affected_nodes:?}");

    // The node no longer needs the former directory.
    site.kong.shut_down();
    fs::remove_dir_all(former_dir).unwrap();
    run(&mut site.kong.boot_gate()).ok();
    site.start_kong();
    site.assert_runs("1.0.0");
    assert_eq!(go::probe_statuses(&site.kong.node), go::EXPECTED_STATUSES);
}

#[test]
fn an_outdated_keeper_is_replaced_while_its_server_keeps_running() {
    let Some((mut site, keeper)) = start_with_go_plugin(Master::Root) else {
        return;
    };

    // Make the keeper differ from the current kctl.
    let older_build = keeper.with_extension("older");
    fs::copy(&keeper, &older_build).unwrap();
    File::options()
        .append(true)
        .open(&older_build)
        .unwrap()
        .write_all(b"another build")
        .unwrap();
    fs::rename(older_build, &keeper).unwrap();
    let lua_dir = PathBuf::from(&site.kong.node.lua_dir);
    let servers = go::processes(&lua_dir, go::NAME);
    let keepers = go::processes(&lua_dir, KEEPER);

    site.kong.start_agent();
    until("a new keeper", || {
        let pids = go::processes(&lua_dir, KEEPER);
        (pids.len() == 1 && pids != keepers).then_some(())
    });
    assert!(fs::read(&keeper).unwrap() == fs::read(kctl_binary()).unwrap());
    assert_eq!(go::probe_statuses(&site.kong.node), go::EXPECTED_STATUSES);
    assert_eq!(go::processes(&lua_dir, go::NAME), servers);
}

#[test]
fn root_starts_no_local_directory_that_others_can_change() {
    if !can_switch_users() {
        return;
    }
    let local_kong = LocalKong::start();
    let list_in = |directory: &Path| {
        run(local_kong
            .command(&["plugin", "list"])
            .env("KCTL_LOCAL_DIR", directory))
    };

    // Two unsafe parents for the state of `--local`: `home` gets another owner after kctl has used
    // a directory in it, and every user can write to `open`.
    let home = local_kong.temp().join("home");
    list_in(&home.join("in-use")).ok();
    std::os::unix::fs::chown(&home, Some(kctl_tests::packaged::UNRELATED_UID), None).unwrap();
    let writable_dir = local_kong.temp().join("open");
    fs::create_dir(&writable_dir).unwrap();
    fs::set_permissions(&writable_dir, Permissions::from_mode(0o777)).unwrap();

    // A new directory is refused. One that is already in use only causes a warning.
    for directory in [home.join("new"), writable_dir.join("new"), writable_dir] {
        list_in(&directory).fails_with("STATE_DIR");
        assert!(!directory.join("local.toml").exists());
    }
    let output = list_in(&home.join("in-use"));
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.contains("others can replace"), "{output:?}");
}
