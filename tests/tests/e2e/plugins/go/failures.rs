//! Releases that do not start or that panic, and processes and files that others end or change.

use std::fs;

use kctl_tests::go::{Mode, NAME, RIGHT, answers, processes, until_guarded, wrong_answers};
use kctl_tests::process::{kill, until_ended};
use kctl_tests::shapes::{kong, stop_kong, text};
use kctl_tests::until;

use super::{KEEPER, NEWEST, conf, files, guarded, install, lua_dir, only_server};

#[test]
fn a_release_that_cannot_start_fails_before_any_reload() {
    let Some((cluster, nodes)) = guarded(2, "3.4.2") else {
        return;
    };
    let state = || {
        Vec::from_iter(
            nodes
                .iter()
                .map(|node| (cluster.hups(node), conf(node), only_server(node))),
        )
    };
    let before = state();

    let wrong = wrong_answers(&nodes, || {
        install(&cluster, "2.0.0", Mode::NoStart)
            .fails_with("does not start: it exited with code 1: ");
    });
    assert_eq!((wrong, state()), ([].into(), before));
}

#[test]
fn a_release_that_panics_reaches_one_node_and_is_rolled_back() {
    let Some((cluster, nodes)) = guarded(3, NEWEST) else {
        return;
    };

    for (version, mode) in [("2.0.0", Mode::Panic), ("3.0.0", Mode::PanicSome)] {
        let wrong = wrong_answers(&nodes, || {
            let failed = install(&cluster, version, mode);
            let words = ["PLUGIN_SERVER_DOWN", "panic: ", "(at main.go:"];
            assert!(failed.code != 0, "{failed:?}");
            assert!(
                words.iter().all(|word| failed.err.contains(word)),
                "{failed:?}"
            );
        });
        assert_eq!(wrong.len(), 1, "{wrong:?}");
        assert_eq!(cluster.loaded_on(NAME), vec![Some("1.0.0".to_owned()); 3]);
        assert!(nodes.iter().all(|node| answers(node) == RIGHT));
    }
}

#[test]
fn the_server_outlives_its_keeper_and_the_agent_and_is_restarted() {
    let Some((cluster, nodes)) = guarded(1, NEWEST) else {
        return;
    };
    let node = &nodes[0];
    let (server, keeper) = only_server(node);

    let wrong = wrong_answers(&nodes, || {
        kill(&keeper.into());
        until("another keeper", || {
            Some(only_server(node)).filter(|(_, now)| *now != keeper)
        });
        // It opens the log once it has found the server.
        until("the takeover", || {
            let mut open = fs::read_dir(format!("/proc/{}/fd", only_server(node).1))
                .ok()?
                .flatten();
            open.find(|file| {
                file.path()
                    .read_link()
                    .is_ok_and(|path| path.ends_with("output.log"))
            })
        });
    });
    assert_eq!((wrong, only_server(node).0), ([].into(), server));

    // An exit shows in the status, with the release.
    kill(&server.into());
    until("the exit", || {
        cluster
            .kctl(&["status"])
            .out
            .contains("my-auth 1.0.0 crashes: its server ")
            .then_some(())
    });
    until_guarded(&nodes);

    let (server, _) = only_server(node);
    let wrong = wrong_answers(&nodes, || {
        kill(&node["agent_pid"]);
        until_ended(&node["agent_pid"]);
        until_guarded(&nodes);
    });
    assert_eq!(wrong, [].into());

    kill(&server.into());
    until("another server", || {
        Some(only_server(node)).filter(|(now, _)| *now != server)
    });
    until_guarded(&nodes);
}

#[test]
fn after_a_reboot_without_an_agent_the_first_request_is_checked() {
    let Some((_cluster, nodes)) = guarded(1, "3.4.2") else {
        return;
    };
    let node = &nodes[0];
    let (server, keeper) = only_server(node);
    kill(&node["agent_pid"]);
    stop_kong(node);
    for pid in [keeper, server].map(Into::into) {
        kill(&pid);
        until_ended(&pid);
    }

    let said = kong(
        node,
        &[
            "start",
            "-c",
            text(node, "conf"),
            "-p",
            text(node, "prefix"),
        ],
    );
    assert_eq!(answers(node), RIGHT, "{said}");

    // The server holds none of Kong's ports.
    stop_kong(node);
    assert_eq!(
        (answers(node), processes(lua_dir(node), KEEPER).len()),
        ([0, 0], 1)
    );
}

#[test]
fn deleted_settings_and_homes_are_restored_and_output_is_bounded() {
    let Some((cluster, nodes)) = guarded(1, NEWEST) else {
        return;
    };
    let node = &nodes[0];
    let intact = conf(node);
    let reloads = cluster.hups(node);
    let lines = |conf: &str| std::collections::BTreeSet::from_iter(conf.lines().map(str::to_owned));

    let others = intact.lines().filter(|line| !line.contains("_socket"));
    fs::write(
        text(node, "conf"),
        others.map(|line| format!("{line}\n")).collect::<String>(),
    )
    .unwrap();
    until("the setting", || {
        (lines(&conf(node)) == lines(&intact)).then_some(())
    });
    assert_eq!(cluster.hups(node), reloads);

    let log = files(lua_dir(node))
        .into_iter()
        .find(|file| file.ends_with("output.log"))
        .unwrap();
    fs::write(&log, vec![b'x'; 5 << 20]).unwrap();
    let size = |file| fs::metadata(file).map_or(0, |file| file.len());
    until("a short log", || {
        (size(log.clone()) < 1 << 20 && size(log.with_extension("log.1")) == 1 << 20).then_some(())
    });

    // The server does not depend on the links of a link directory.
    let server = only_server(node);
    files(&lua_dir(node).join("gen"))
        .iter()
        .for_each(|link| fs::remove_file(link).unwrap());
    fs::create_dir(lua_dir(node).join("gen/0")).unwrap();
    until("a collection", || {
        (!lua_dir(node).join("gen/0").exists()).then_some(())
    });
    assert_eq!((only_server(node), answers(node)), (server, RIGHT));

    let (server, _) = server;
    until("the home to go", || {
        fs::rename(lua_dir(node).join("run"), cluster.temp().join("gone")).ok()
    });
    until("another server", || {
        Some(only_server(node)).filter(|(now, _)| *now != server)
    });
    until_guarded(&nodes);
}
