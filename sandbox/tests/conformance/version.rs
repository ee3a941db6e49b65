//! The output of `kong version`, of unknown commands, and of `--v` and `--vv`.

use crate::node::{Datastore, Node};

#[test]
fn version_prints_just_the_number() {
    let node = Node::new(&Datastore::Declarative(""));
    let output = node.kong("version");
    assert_eq!(output.code, 0);
    assert_eq!(output.stdout, "3.9.1\n");
    assert_eq!(output.stderr, "");
    let all = node.kong("version -a");
    assert_eq!(
        all.stdout,
        "Kong: 3.9.1\nngx_lua: 10026\nnginx: 1025003\nLua: LuaJIT 2.1-20231117\n"
    );
    let verbose = node.kong("version --v");
    assert!(
        verbose.stdout.ends_with(" [verbose] Kong: 3.9.1\n3.9.1\n"),
        "{verbose:?}"
    );
}

#[test]
fn unknown_commands_print_the_usage_to_stderr_and_exit_1() {
    let node = Node::new(&Datastore::Declarative(""));
    for (line, start) in [
        ("help", "No such command: help\n\nUsage: kong"),
        ("bogus", "No such command: bogus\n\nUsage: kong"),
        ("", "Usage: kong"),
    ] {
        let output = node.kong(line);
        assert_eq!(output.code, 1, "{line}");
        assert_eq!(output.stdout, "", "{line}");
        assert!(
            output.stderr.starts_with(start),
            "{line}: {}",
            output.stderr
        );
        assert!(
            output
                .stderr
                .contains("\n prepare\n quit\n reload\n restart\n"),
            "{}",
            output.stderr
        );
    }
}

/// Runs a command, checks that every line starts with a time, and returns the output without these.
fn run_verbose(node: &Node, line: &str) -> String {
    let timestamps = regex::Regex::new(r"(?m)^\d{4}/\d\d/\d\d \d\d:\d\d:\d\d ").unwrap();
    let output = node.kong(line);
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(output.stderr, "", "{output:?}");
    assert_eq!(
        timestamps.find_iter(&output.stdout).count(),
        output.stdout.lines().count(),
        "{line}: {}",
        output.stdout
    );
    timestamps.replace_all(&output.stdout, "").into_owned()
}

#[test]
fn verbose_lines_have_their_level() {
    let node = Node::dbless();
    let versions = "[verbose] Kong: 3.9.1\n\
        [debug] ngx_lua: 10026\n\
        [debug] nginx: 1025003\n\
        [debug] Lua: LuaJIT 2.1-20231117\n";

    let reload = run_verbose(&node, "reload -c <CONF> -p <PREFIX> --vv");
    assert!(
        reload.starts_with(&format!(
            "{versions}[verbose] prefix in use: <PREFIX>\n[debug] "
        )),
        "{reload}"
    );
    let end = "[debug] sending signal to pid at: <PREFIX>/pids/nginx.pid\n\
               [debug] reloading nginx: <OPENRESTY>/nginx/sbin/nginx -p <PREFIX> -c nginx.conf -s \
               reload\n[info] Kong reloaded\n";
    assert!(reload.ends_with(end), "{reload}");
    for line in [
        "anonymous_reports = false",
        r#"admin_ssl_cert_key = "******""#,
        r#"admin_gui_listen = {"off"}"#,
        r#"plugins = {"bundled","golden"}"#,
        "cluster_data_plane_purge_delay = 1209600",
        r#"nginx_worker_processes = "2""#,
    ] {
        assert!(
            reload.contains(&format!("[debug] {line}\n")),
            "{line}: {reload}"
        );
    }

    let check = run_verbose(&node, "check <CONF> --vv");
    let start = format!(
        "{versions}[verbose] reading config file at <CONF>\n\
         [debug] reading environment variables\n\
         [verbose] prefix in use: <PREFIX>\n"
    );
    assert!(check.starts_with(&start), "{check}");
    assert!(
        check.ends_with("[info] configuration at <CONF> is valid\n"),
        "{check}"
    );

    // `--v` leaves out the debug lines: three verbose ones and the result remain.
    assert_eq!(run_verbose(&node, "check <CONF> --v").lines().count(), 4);
}
