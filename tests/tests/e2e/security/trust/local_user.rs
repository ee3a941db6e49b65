//! An unrelated user of the machine cannot impersonate Kong's master, read or call a scratch Kong,
//! or block kctl with file locks.
//!
//! A scratch Kong is the temporary second Kong in which the agent tests a plugin. A [`Site`] is a
//! cluster with one node as Kong's package sets it up. The tests are skipped without root.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use kctl_tests::cluster::{get, request};
use kctl_tests::hosts::HostProcess;
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::local_kong::LocalKong;
use kctl_tests::packaged::{Master, UNRELATED_UID, can_switch_users, shell_as, write_with_mode};
use kctl_tests::{plugins, until};

use super::{PLUGIN, ROOT_SECRET, Site, run};

/// Starts a command, and waits until it prints a line. The commands here then block on their input.
fn spawn_until_ready(command: &mut Command) -> HostProcess {
    let mut process = HostProcess(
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

/// Holds a `flock` on the directory until the result is dropped.
fn lock_as_other_user(directory: &Path) -> HostProcess {
    spawn_until_ready(&mut shell_as(
        UNRELATED_UID,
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
    let prefix = &site.kong.node.prefix;

    // Two processes with a master's title: one of another user, and one in another mount namespace.
    let fake_master = format!(
        "exec -a 'nginx: master process nginx -p {prefix} -c nginx.conf' bash -c 'echo posing; \
         read'"
    );
    let mut in_container = Command::new("unshare");
    in_container.args([
        "--mount",
        "bash",
        "-ec",
        &format!("mount -t tmpfs other {prefix}; {fake_master}"),
    ]);

    for mut impostor in [
        shell_as(UNRELATED_UID, &site.kong.home, &fake_master),
        in_container,
    ] {
        let impostor = spawn_until_ready(&mut impostor);

        // Even with its id in Kong's pid file, the doctor and the boot gate must see Kong as down.
        fs::write(
            site.path("prefix/pids/nginx.pid"),
            impostor.0.id().to_string(),
        )
        .unwrap();
        let doctor_output = run(&mut site.doctor(&[]));
        let gate_output = run(&mut site.kong.boot_gate());
        fs::remove_file(site.path("prefix/pids/nginx.pid")).unwrap();

        // `calls` records the user of each `kong` command. kctl must not adopt the impostor's user.
        let calls = site.kong.calls();
        assert!(!calls.contains(&format!("call by {UNRELATED_UID}")));
        assert!(
            doctor_output.stdout.contains("KONG_DOWN"),
            "{doctor_output:?}"
        );
        assert!(
            gate_output.stdout.contains("kong.conf was"),
            "{gate_output:?}"
        );
    }
}

/// Keeps each scratch Kong running until the test has examined it.
///
/// The site's `kong` is a wrapper script. With this addition, `kong start` writes its prefix (`$5`)
/// and the address of its Admin API to `handshake_file`, and waits until the test empties the file.
fn hold_scratch_kongs(site: &Site, handshake_file: &Path) {
    write_with_mode(handshake_file, "", 0o666);
    // The script calls itself for the real start. `HELD` ends the recursion.
    site.before_each_command(&format!(
        "if [ $1 = start ] && [ -z \"$HELD\" ]; then \
             HELD=1 \"$0\" \"$@\" || exit; \
             echo \"$5 $KONG_ADMIN_LISTEN\" >{0}; \
             while [ -s {0} ]; do sleep 0.1; done; \
             exit; \
         fi",
        handshake_file.display()
    ));
}

/// Whether the user can find the secret in the nginx configuration of a prefix.
fn can_read_secret(uid: u32, prefix: &str) -> bool {
    let grep = format!("grep -q {ROOT_SECRET} {prefix}/nginx-kong.conf");
    run(&mut shell_as(uid, Path::new("/"), &grep)).code == 0
}

#[test]
fn another_user_can_neither_read_nor_call_a_scratch_kong() {
    // With `nginx_admin_listen` in kong.conf, kctl writes the scratch Kong's nginx.conf itself
    // instead of leaving that to Kong. Both ways must protect the secret.
    for (master, has_nginx_listener) in [
        (Master::Root, false),
        (Master::Root, true),
        (Master::KongsUser, false),
    ] {
        let Some(mut site) = Site::without_agent(master) else {
            return;
        };
        let socket = if has_nginx_listener {
            format!("unix:{}", site.path("prefix/own").display())
        } else {
            String::new()
        };
        // The scratch Kong inherits this header, and with it the secret.
        restart_with_settings(
            &site.kong.node,
            &[
                ("nginx_http_add_header", &format!("X-Token {ROOT_SECRET}")),
                ("nginx_admin_listen", &socket),
            ],
        );
        let handshake_file = site.path("scratch");
        hold_scratch_kongs(&site, &handshake_file);
        site.kong.start_agent();

        std::thread::scope(|threads| {
            let install = threads.spawn(|| site.install("1.0.0"));
            let handshake = until("a scratch Kong", || {
                fs::read_to_string(&handshake_file)
                    .ok()
                    .filter(|line| line.ends_with('\n'))
            });
            let (prefix, admin) = handshake.trim().split_once(' ').unwrap();

            let can_root_read = can_read_secret(0, prefix);
            let can_other_user_read = can_read_secret(UNRELATED_UID, prefix);
            let (get_status, _) = get(&format!("http://{admin}/")).unwrap();
            let (post_status, _) = request(
                reqwest::Method::POST,
                &format!("http://{admin}/config"),
                None,
            )
            .unwrap();
            // Release the install before any assertion, or a failure would wait for its thread.
            until("the install", || {
                fs::write(&handshake_file, "").unwrap();
                install.is_finished().then_some(())
            });

            assert!(can_root_read);
            assert!(!can_other_user_read);
            assert_eq!(get_status, 403);
            assert_eq!(post_status, 403);
            install.join().unwrap().ok();
        });
    }
}

#[test]
fn locks_of_another_user_do_not_stop_the_agent() {
    let Some(mut site) = Site::without_agent(Master::Root) else {
        return;
    };
    let _locks = [&site.kong.node.prefix, &site.kong.node.lua_dir]
        .map(|dir| lock_as_other_user(Path::new(dir)));
    site.kong.start_agent();
    site.install("1.0.0").ok();

    // A second agent for the same Kong, with a state directory of its own, is still locked out.
    let other = site.path("other.toml");
    let config = fs::read_to_string(&site.kong.config).unwrap();
    fs::write(
        &other,
        config.replace(
            &site.kong.node.agent_dir,
            site.path("other").to_str().unwrap(),
        ),
    )
    .unwrap();
    kctl_tests::daemon::Daemon::agent(&other).fails_with("AGENT_RUNNING");
}

#[test]
fn locks_of_another_user_do_not_stop_a_local_command() {
    if !can_switch_users() {
        return;
    }
    let local_kong = LocalKong::start();
    let _prefix_lock = lock_as_other_user(Path::new(&local_kong.node.prefix));
    local_kong
        .install(&plugins::working(local_kong.temp(), PLUGIN, "1.0.0"))
        .ok();
    let _directory_lock = lock_as_other_user(&local_kong.directory());
    local_kong.kctl(&["plugin", "remove", PLUGIN, "--yes"]).ok();
}
