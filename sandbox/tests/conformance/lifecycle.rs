//! `kong start`, `health`, `stop` and `quit`: their output, the files in the prefix, and the
//! processes.

use std::os::unix::fs::PermissionsExt as _;
use std::thread;

use crate::node::{Datastore, Node, ONE_ROUTE_CONFIG, cli_error};

#[test]
fn a_node_starts_once_reports_health_and_quits() {
    let node = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
    let output = node.kong("health -p <PREFIX>");
    assert_eq!(output.code, 1);
    assert_eq!(output.stderr, cli_error("no such prefix: <PREFIX>"));

    // The first start creates the prefix.
    let output = node.kong("start -c <CONF>");
    assert_eq!(output.code, 0);
    assert_eq!(output.stderr, "");
    assert_eq!(
        output.stdout,
        "Kong started\nprefix directory <PREFIX> not found, trying to create it\n"
    );
    for file in [
        ".kong_env",
        ".request_debug_token",
        "nginx.conf",
        "nginx-kong.conf",
        "pids/nginx.pid",
        "logs/error.log",
    ] {
        assert!(node.prefix().join(file).exists(), "{file}");
    }
    let mode = std::fs::metadata(node.prefix().join(".kong_env"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o640);

    // The processes look like those of nginx.
    let master = node.master_pid().unwrap();
    let title = std::fs::read_to_string(format!("/proc/{master}/cmdline")).unwrap();
    assert_eq!(
        node.with_placeholders(title.trim_end_matches('\0')),
        "nginx: master process <OPENRESTY>/nginx/sbin/nginx -p <PREFIX> -c nginx.conf"
    );
    let environment = std::fs::read(format!("/proc/{master}/environ")).unwrap();
    assert!(
        environment.iter().all(|byte| *byte == 0),
        "nginx overwrites its environment"
    );
    node.wait_until("both workers have their title", || {
        node.workers()
            .values()
            .filter(|title| *title == "nginx: worker process")
            .count()
            == 2
    });

    // A running node is healthy, and does not start a second time.
    let output = node.kong("health -p <PREFIX>");
    assert_eq!(output.code, 0);
    assert_eq!(
        output.stdout,
        "nginx.......running\n\nKong is healthy at <PREFIX>\n"
    );
    let output = node.kong("start -c <CONF>");
    assert_eq!(output.code, 1);
    assert_eq!(
        output.stderr,
        cli_error("Kong is already running in <PREFIX>")
    );

    // Only the Status API has `/status/ready`; the Admin API does not.
    node.wait_until("the node is ready", || node.readiness().status == 200);
    assert_eq!(node.get("/status/ready").json()["message"], "Not found");
    let status = node.get("/status").json();
    assert_eq!(status["configuration_hash"].as_str().unwrap().len(), 32);
    assert_eq!(
        status["memory"]["workers_lua_vms"]
            .as_array()
            .unwrap()
            .len(),
        2
    );

    let output = node.kong("quit -p <PREFIX>");
    assert_eq!(output.code, 0);
    assert_eq!(output.stdout, "Kong stopped (gracefully)\n");
    assert_eq!(node.master_pid(), None);
    assert!(node.log().contains("signal 3 (SIGQUIT) received from "));

    // Commands that need a running node now fail.
    let output = node.kong("health -p <PREFIX>");
    assert_eq!(output.code, 1);
    assert_eq!(output.stdout, "nginx.......not running\n");
    assert_eq!(output.stderr, cli_error("Kong is not running at <PREFIX>"));
    for verb in ["stop", "quit", "reload -c <CONF>"] {
        let output = node.kong(&format!("{verb} -p <PREFIX>"));
        assert_eq!(output.code, 1, "{verb}");
        assert_eq!(
            output.stderr,
            cli_error("nginx not running in prefix: <PREFIX>"),
            "{verb}"
        );
    }
}

#[test]
fn stop_cuts_an_open_request_off_but_quit_waits_for_it() {
    let node = Node::dbless();

    // The request never ends and the client stays, so Kong can only exit by cutting it off.
    let request = node.open_endless_request();
    let output = node.kong("stop -p <PREFIX>");
    assert_eq!(output.code, 0);
    assert_eq!(output.stdout, "Kong stopped\n");
    assert_eq!(output.stderr, "");
    node.wait_until("the master is gone", || node.master_pid().is_none());
    drop(request);

    // No worker began to drain, and none lingered until the master killed it.
    let log = node.log();
    assert!(log.contains("signal 15 (SIGTERM) received from "), "{log}");
    assert!(!log.contains("gracefully shutting down"), "{log}");
    assert!(!log.contains("exited on signal"), "{log}");

    // The same request keeps `quit` waiting until the client leaves.
    node.start();
    thread::scope(|scope| {
        let request = node.open_endless_request();
        let quit = scope.spawn(|| node.kong("quit -p <PREFIX> --timeout 600"));
        node.wait_until("only the worker with the request is left", || {
            node.workers().len() == 1 && node.draining_workers() == 1
        });
        assert!(!quit.is_finished());

        drop(request);
        assert_eq!(quit.join().unwrap().stdout, "Kong stopped (gracefully)\n");
    });
}

#[test]
fn a_restart_without_a_file_comes_up_with_kongs_defaults() {
    let node = Node::dbless();
    let output = node.kong("restart -p <PREFIX>");
    assert_eq!(output.code, 1);
    assert_eq!(output.stdout, "Kong stopped\n");
    assert_eq!(
        output.stderr,
        cli_error(
            "[PostgreSQL error] failed to retrieve PostgreSQL server_version_num: connection \
             refused"
        )
    );
    assert_eq!(node.kong_env_line("database").as_deref(), Some("postgres"));
    assert_eq!(node.kong_env_line("plugins").as_deref(), Some("bundled"));
    assert!(
        node.kong_env_line("proxy_listen")
            .unwrap()
            .starts_with("0.0.0.0:8000 reuseport backlog=16384,")
    );
}

#[test]
fn bad_settings_are_refused_and_unknown_ones_are_not() {
    let node = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
    node.set_conf("no_such_key", "1");
    let output = node.kong("check <CONF>");
    assert_eq!(output.code, 0);
    assert_eq!(output.stdout, "configuration at <CONF> is valid\n");

    node.set_conf("log_level", "nonsense");
    let message = "log_level has an invalid value: 'nonsense' (debug, info, notice, warn, error, \
                   crit, alert, emerg)";
    let output = node.kong("start -c <CONF>");
    assert_eq!(output.code, 1);
    assert_eq!(output.stderr, cli_error(message));
    let output = node.kong("check <CONF>");
    assert_eq!(output.code, 1, "{output:?}");
    assert!(
        output.stderr.ends_with(&format!(" [error] {message}\n")),
        "{output:?}"
    );

    let output = node.kong("start -c /nowhere/kong.conf");
    assert_eq!(output.code, 1);
    assert_eq!(output.stderr, cli_error("no file at: /nowhere/kong.conf"));
}

#[test]
fn a_taken_port_is_tried_five_times() {
    let node = Node::dbless();
    let other = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
    other.set_conf("proxy_listen", &format!("{}:8000", node.ip));
    let output = other.kong("start -c <CONF>");
    assert_eq!(output.code, 1);
    assert_eq!(
        output.stderr.matches("bind() to").count(),
        5,
        "{}",
        output.stderr
    );
    assert!(
        output
            .stderr
            .contains(":8000 failed (98: Address already in use)"),
        "{}",
        output.stderr
    );
    assert!(
        output
            .stderr
            .contains("nginx: [emerg] still could not bind()\n\n\n  Run with --v"),
        "{}",
        output.stderr
    );
}

fn logs_loading(log: &str, plugin: &str) -> bool {
    log.contains(&format!(
        " [lua] plugins.lua:300: load_plugin(): Loading plugin: {plugin}\n"
    ))
}

#[test]
fn at_level_debug_the_log_names_every_plugin_as_it_is_loaded() {
    let node = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
    node.set_conf("log_level", "debug");
    node.start();
    let log = node.log();
    assert!(logs_loading(&log, "key-auth"), "{log}");
    assert!(logs_loading(&log, "golden"), "{log}");
    node.wait_until("the Admin API's routes were looked for", || {
        node.log()
            .contains(" [lua] init.lua:120: No API endpoints loaded for plugin: golden\n")
    });

    let log_offset = node.log().len();
    node.reload_and_wait();
    let log = node.log();
    assert!(logs_loading(&log[log_offset..], "key-auth"), "{log}");
    assert!(logs_loading(&log[log_offset..], "golden"), "{log}");

    // The operator sees nothing of it, even with `--vv`.
    let output = node.kong("reload -c <CONF> -p <PREFIX> --vv");
    assert_eq!(output.code, 0, "{output:?}");
    assert!(!output.stdout.contains("Loading plugin"), "{output:?}");
}
