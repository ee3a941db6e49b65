//! Root keeps its own files, and the programs that it runs, where no other user can change them.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::kctl_binary;
use kctl_tests::go::{self, Mode};
use kctl_tests::lone::LoneKong;
use kctl_tests::packaged::{Master, can_switch_users, give_to_kong, write_with_mode};
use kctl_tests::process::kill;
use kctl_tests::shapes::{reshape, text};
use kctl_tests::until;

use super::{PLUGIN, Site, run};

const KEEPER: &str = "kctl-keeper";

/// A node whose route a plugin in Go guards, and the keeper of its only server. No agent runs.
fn guarded(master: Master) -> Option<(Site, PathBuf)> {
    let mut site = Site::without_agent(master).filter(|_| go::can_build())?;
    let proxy = text(&site.kong.node, "proxy").trim_start_matches("http://");
    reshape(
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
    go::until_guarded(std::slice::from_ref(&site.kong.node));
    let home = until("one server", || {
        let mut homes = fs::read_dir(site.kong.path("lua_dir").join("run")).unwrap();
        homes.next().filter(|_| homes.next().is_none())
    });
    site.kong.stop_agent();
    Some((site, home.unwrap().path().join(KEEPER)))
}

#[test]
fn the_agent_leaves_a_lua_directory_of_kongs_user() {
    let Some((mut site, keeper)) = guarded(Master::KongsUser) else {
        return;
    };
    let former = site.kong.path("lua_dir");
    fs::remove_file(&keeper).unwrap();
    write_with_mode(
        &keeper,
        &format!("#!/bin/sh\ntouch {}\n", site.at("ran-as-root").display()),
        0o755,
    );
    give_to_kong(&former);
    go::processes(&former, KEEPER)
        .into_iter()
        .for_each(|pid| kill(&pid.into()));

    let wrong = go::wrong_answers(&[site.kong.node.clone()], || {
        site.kong.start_agent();
        until("the former server to end", || {
            assert!(!site.at("ran-as-root").exists());
            go::processes(&former, go::NAME).is_empty().then_some(())
        });
        site.install("2.0.0").ok();
        assert!(
            !fs::read_to_string(site.kong.path("conf"))
                .unwrap()
                .contains(former.to_str().unwrap())
        );
        site.cluster
            .kctl(&["plugin", "undo", PLUGIN, "--all-nodes", "--yes"])
            .ok();
    });
    assert!(wrong.is_empty(), "{wrong:?}");

    site.kong.shut_down();
    fs::remove_dir_all(former).unwrap();
    run(&mut site.kong.boot_gate()).ok();
    site.start_kong();
    site.assert_runs("1.0.0");
    assert_eq!(go::answers(&site.kong.node), go::RIGHT);
}

#[test]
fn a_keeper_is_renewed_with_kctl_while_its_server_goes_on() {
    let Some((mut site, keeper)) = guarded(Master::Root) else {
        return;
    };
    let older = keeper.with_extension("older");
    fs::copy(&keeper, &older).unwrap();
    File::options()
        .append(true)
        .open(&older)
        .unwrap()
        .write_all(b"another build")
        .unwrap();
    fs::rename(older, &keeper).unwrap();
    let lua_dir = site.kong.path("lua_dir");
    let servers = go::processes(&lua_dir, go::NAME);
    let keepers = go::processes(&lua_dir, KEEPER);

    site.kong.start_agent();
    until("a new keeper", || {
        Some(go::processes(&lua_dir, KEEPER)).filter(|now| now.len() == 1 && *now != keepers)
    });
    assert!(fs::read(&keeper).unwrap() == fs::read(kctl_binary()).unwrap());
    assert_eq!(go::answers(&site.kong.node), go::RIGHT);
    assert_eq!(go::processes(&lua_dir, go::NAME), servers);
}

#[test]
fn root_starts_no_local_directory_that_others_can_change() {
    if !can_switch_users() {
        return;
    }
    let lone = LoneKong::start();
    let list_in = |directory: &Path| {
        run(lone
            .command(&["plugin", "list"])
            .env("KCTL_LOCAL_DIR", directory))
    };
    let home = lone.temp().join("home");
    list_in(&home.join("in-use")).ok();
    std::os::unix::fs::chown(&home, Some(kctl_tests::packaged::STRANGER), None).unwrap();
    let open = lone.temp().join("open");
    fs::create_dir(&open).unwrap();
    fs::set_permissions(&open, Permissions::from_mode(0o777)).unwrap();

    for directory in [home.join("new"), open.join("new"), open] {
        list_in(&directory).fails_with("STATE_DIR");
        assert!(!directory.join("local.toml").exists());
    }
    let warned = list_in(&home.join("in-use"));
    assert!(warned.code == 0, "{warned:?}");
    assert!(warned.err.contains("others can replace"), "{warned:?}");
}
