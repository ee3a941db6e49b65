//! A local user can neither pass for Kong, nor look into a scratch Kong, nor hold kctl up.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use kctl_tests::cluster::{get, request};
use kctl_tests::hosts::Daemon;
use kctl_tests::lone::LoneKong;
use kctl_tests::packaged::{Master, STRANGER, can_switch_users, shell_as, write_with_mode};
use kctl_tests::shapes::{reshape, text};
use kctl_tests::{plugins, until};

use super::{MARKER, PLUGIN, Site, run};

/// Starts a command, and waits for its first line. It ends with its input.
fn start(command: &mut Command) -> Daemon {
    let mut process = Daemon(
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    BufReader::new(process.0.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    process
}

fn lock_as_stranger(directory: &Path) -> Daemon {
    start(&mut shell_as(
        STRANGER,
        directory,
        "exec 9<.; flock 9; echo locked; read",
    ))
}

#[test]
fn the_title_of_a_master_does_not_make_a_process_kong() {
    let Some(mut site) = Site::start(Master::Root) else {
        return;
    };
    site.kong.shut_down();
    let prefix = text(&site.kong.node, "prefix");
    let pose = format!(
        "exec -a 'nginx: master process nginx -p {prefix} -c nginx.conf' bash -c 'echo posing; read'"
    );
    let mut in_container = Command::new("unshare");
    in_container.args([
        "--mount",
        "bash",
        "-ec",
        &format!("mount -t tmpfs other {prefix}; {pose}"),
    ]);

    for mut impostor in [shell_as(STRANGER, &site.kong.home, &pose), in_container] {
        let impostor = start(&mut impostor);
        fs::write(
            site.at("prefix/pids/nginx.pid"),
            impostor.0.id().to_string(),
        )
        .unwrap();
        let examined = run(&mut site.doctor(&[]));
        let passed = run(&mut site.kong.boot_gate());
        fs::remove_file(site.at("prefix/pids/nginx.pid")).unwrap();

        assert!(!site.kong.calls().contains(&format!("call by {STRANGER}")));
        assert!(examined.out.contains("KONG_DOWN"), "{examined:?}");
        assert!(passed.out.contains("kong.conf was"), "{passed:?}");
    }
}

#[test]
fn a_scratch_kong_is_closed() {
    // A listener among nginx's settings makes kctl write the scratch Kong's nginx.conf itself.
    for (master, is_isolated) in [
        (Master::Root, false),
        (Master::Root, true),
        (Master::KongsUser, false),
    ] {
        let Some(mut site) = Site::without_agent(master) else {
            return;
        };
        let socket = if is_isolated {
            format!("unix:{}", site.at("prefix/own").display())
        } else {
            String::new()
        };
        reshape(
            &site.kong.node,
            &[
                ("nginx_http_add_header", &format!("X-Token {MARKER}")),
                ("nginx_admin_listen", &socket),
            ],
        );
        let note = site.at("scratch");
        write_with_mode(&note, "", 0o666);
        // `kong start` returns when the test has emptied the note.
        site.before_each_command(&format!(
            "if [ $1 = start ] && [ -z \"$HELD\" ]; then HELD=1 \"$0\" \"$@\" || exit; echo \"$5 $KONG_ADMIN_LISTEN\" >{0}; \
             while [ -s {0} ]; do sleep 0.1; done; exit; fi",
            note.display()
        ));
        site.kong.start_agent();

        std::thread::scope(|threads| {
            let install = threads.spawn(|| site.install("1.0.0"));
            let noted = until("a scratch Kong", || {
                fs::read_to_string(&note)
                    .ok()
                    .filter(|line| line.ends_with('\n'))
            });
            let (prefix, admin) = noted.trim().split_once(' ').unwrap();
            let search = |user| {
                run(&mut shell_as(
                    user,
                    Path::new("/"),
                    &format!("grep -q {MARKER} {prefix}/nginx-kong.conf"),
                ))
                .code
                    == 0
            };
            let readers = [0, STRANGER].map(search);
            let (read, _) = get(&format!("http://{admin}/")).unwrap();
            let (written, _) = request(
                reqwest::Method::POST,
                &format!("http://{admin}/config"),
                None,
            )
            .unwrap();
            until("the install", || {
                fs::write(&note, "").unwrap();
                install.is_finished().then_some(())
            });

            assert_eq!((readers, read, written), ([true, false], 403, 403));
            install.join().unwrap().ok();
        });
    }
}

#[test]
fn its_locks_do_not_stop_the_agent() {
    let Some(mut site) = Site::without_agent(Master::Root) else {
        return;
    };
    let _locks = ["prefix", "lua_dir"].map(|key| lock_as_stranger(&site.kong.path(key)));
    site.kong.start_agent();
    site.install("1.0.0").ok();

    let other = site.at("other.toml");
    let config = fs::read_to_string(&site.kong.config).unwrap();
    fs::write(
        &other,
        config.replace(
            text(&site.kong.node, "agent_dir"),
            site.at("other").to_str().unwrap(),
        ),
    )
    .unwrap();
    kctl_tests::daemon::Daemon::agent(&other).fails_with("AGENT_RUNNING");
}

#[test]
fn its_locks_do_not_stop_a_local_command() {
    if !can_switch_users() {
        return;
    }
    let lone = LoneKong::start();
    let _of_prefix = lock_as_stranger(Path::new(text(&lone.node, "prefix")));
    lone.install(&plugins::good(lone.temp(), PLUGIN, "1.0.0"))
        .ok();
    let _of_directory = lock_as_stranger(&lone.directory());
    lone.kctl(&["plugin", "remove", PLUGIN, "--yes"]).ok();
}
