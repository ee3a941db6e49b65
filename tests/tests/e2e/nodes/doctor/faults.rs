//! `kctl doctor --local` on faults of a running Kong or its environment, and on faults that hide
//! each other.
//!
//! In a finding, `can_fix` says that `--fix` repairs it, and `asks` that the repair needs `--yes`.
//! Without that consent, `--fix` exits with the code for a usage error.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::chown;

use kctl_tests::output::assert_contains;
use kctl_tests::single_node::{SCHEMA, handler};
use kctl_tests::small_filesystem::SmallFilesystem;
use kctl_tests::{exit_code, skip, until};
use serde_json::json;

use super::fixture::{
    assert_fix_heals, configure_plugin, doctor, doctor_exit_code, edit_conf, expect_first_finding,
    finding_codes, node_with_plugins, plugin_dir, prepare_and_reload, run_doctor, write_plugin,
};

/// An arbitrary user other than root.
const KONG_USER: u32 = 4321;

#[test]
fn a_plugin_that_breaks_the_admin_api_is_removed_from_the_list() {
    let node = node_with_plugins("plugins = bundled,foo,bar", &["foo", "bar"]);
    fs::write(
        plugin_dir(&node, "foo").join("api.lua"),
        "error('no api today')\n",
    )
    .unwrap();
    node.start();
    assert_eq!(node.get("/").unwrap().0, 500);

    let finding = expect_first_finding(&node, "ADMIN_API_BROKEN");
    assert_eq!(finding["subject"], "foo", "{finding:#}");
    assert_eq!(finding["can_fix"], true, "{finding:#}");
    assert_contains(finding["kong_says"].as_str().unwrap(), "no api today");
    assert_fix_heals(&node, &["--yes"]);
    assert_contains(&node.read_conf(), "plugins = bundled,bar\n");
    assert_eq!(node.loaded("bar").as_deref(), Some("1.0.0"));
}

#[test]
fn a_repaired_api_lua_only_needs_a_reload() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    // Each worker loads api.lua on its first request, so the test needs a single worker.
    edit_conf(
        &node,
        "nginx_worker_processes = 2",
        "nginx_worker_processes = 1",
    );
    fs::write(
        plugin_dir(&node, "foo").join("api.lua"),
        "error('no api today')\n",
    )
    .unwrap();
    node.start();
    assert_eq!(node.get("/").unwrap().0, 500);

    fs::write(plugin_dir(&node, "foo").join("api.lua"), "return {}\n").unwrap();
    let finding = expect_first_finding(&node, "ADMIN_API_BROKEN");
    assert_eq!(finding["can_fix"], true, "{finding:#}");
    assert_eq!(finding["asks"], false, "{finding:#}");
    assert_fix_heals(&node, &[]);
    assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"));
}

#[test]
fn a_lua_path_from_the_environment_is_detected() {
    let node = node_with_plugins("plugins = bundled", &[]);
    let path = node.path("stray").display().to_string() + "/?.lua";
    let lua_path = format!("{path};;");
    let node = node.with_environment(&[("LUA_PATH", &lua_path)]);
    node.start();
    let finding = expect_first_finding(&node, "LUA_PATH_LEAKED");
    assert!(
        finding["details"].to_string().contains(&path),
        "{finding:#}"
    );
    assert_eq!(run_doctor(&node, &["--fix"]).code, exit_code::USAGE);
    assert_fix_heals(&node, &["--yes"]);
}

#[test]
fn a_plugin_found_only_through_lua_path_stays_in_the_list() {
    let node = node_with_plugins("plugins = bundled,foo", &[]);
    let path = node.path("stray").display().to_string() + "/?.lua";
    let lua_path = format!("{path};;");
    let plugin_dir = node.path("stray/kong/plugins/foo");
    fs::create_dir_all(&plugin_dir).unwrap();
    fs::write(plugin_dir.join("handler.lua"), handler("1.0.0", "")).unwrap();
    fs::write(plugin_dir.join("schema.lua"), SCHEMA.replace("NAME", "foo")).unwrap();
    let node = node.with_environment(&[("LUA_PATH", &lua_path)]);
    node.start();
    let finding = expect_first_finding(&node, "LUA_PATH_LEAKED");
    assert_eq!(finding["subject"], "foo", "{finding:#}");
    assert_eq!(finding["can_fix"], false, "{finding:#}");

    let footprint = node.footprint();
    assert_eq!(
        doctor_exit_code(&node, &["--fix", "--yes"]),
        exit_code::ERROR
    );
    assert_eq!(node.footprint(), footprint);

    // Apply the suggested fix.
    let (_, report) = doctor(&node, &[]);
    assert!(
        report["findings"][0]["fix"]
            .as_str()
            .unwrap()
            .contains("lua_package_path"),
        "{report:#}"
    );
    edit_conf(&node, "/?.lua;;", &format!("/?.lua;{path};;"));
    assert_fix_heals(&node, &["--yes"]);
    assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"));
}

#[test]
fn a_rejected_reload_is_repeated_once_its_cause_is_gone() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    configure_plugin(&node, "foo");
    until("readiness", || (node.ready().0 == 200).then_some(()));
    let file = plugin_dir(&node, "foo").join("handler.lua");
    fs::write(&file, "return {").unwrap();
    prepare_and_reload(&node);
    until("Kong to reject the reload", || {
        (node.ready().0 == 503).then_some(())
    });

    // The plugin is in use, so the doctor cannot drop it from the list.
    let finding = expect_first_finding(&node, "PLUGIN_SYNTAX_ERROR");
    assert_eq!(finding["subject"], "foo", "{finding:#}");
    assert_eq!(finding["can_fix"], false, "{finding:#}");
    assert_contains(
        finding["fix"].as_str().unwrap(),
        "delete any configurations of foo and then remove it",
    );
    let (exit_status, report) = doctor(&node, &["--fix", "--yes"]);
    assert_eq!(exit_status, exit_code::ERROR, "{report:#}");

    for code in ["RELOAD_NOT_TAKEN", "NOT_READY", "RESTART_WOULD_FAIL"] {
        assert!(finding_codes(&report).contains(&code), "{code}: {report:#}");
    }

    // With a working handler, a reload is all that is missing.
    fs::write(&file, handler("1.1.0", "")).unwrap();
    expect_first_finding(&node, "RELOAD_NOT_TAKEN");
    assert_fix_heals(&node, &[]);
    assert_eq!(node.ready().0, 200);
    assert_eq!(node.loaded("foo").as_deref(), Some("1.1.0"));
}

#[test]
fn a_drained_node_is_reported_and_undrained() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    configure_plugin(&node, "foo");
    until("readiness", || (node.ready().0 == 200).then_some(()));
    let prefix = node.prefix();
    assert!(
        node.kong(&["drain", "-p", prefix.to_str().unwrap()])
            .status
            .success()
    );
    until("the drain", || (node.ready().0 == 503).then_some(()));
    expect_first_finding(&node, "DRAINING");
    assert_eq!(run_doctor(&node, &["--fix"]).code, exit_code::USAGE);
    assert_fix_heals(&node, &["--yes"]);
    assert_eq!(node.ready().0, 200);
}

#[test]
fn old_workers_that_finish_requests_are_reported() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    // An incomplete request keeps its worker alive.
    let mut request = TcpStream::connect(("127.0.0.1", node.ports[0])).unwrap();
    request.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n").unwrap();
    prepare_and_reload(&node);
    let finding = until("doctor to report old workers", || {
        let (exit_status, report) = doctor(&node, &[]);
        let finding = report["findings"][0].clone();
        if finding["code"] != "OLD_WORKERS" {
            return None;
        }
        assert_eq!(exit_status, exit_code::FINDINGS, "{report:#}");
        Some(finding)
    });
    assert_eq!(finding["can_fix"], false, "{finding:#}");

    request.write_all(b"Connection: close\r\n\r\n").unwrap();
    let _answer = request.read_to_end(&mut Vec::new());
    until("a healthy node", || {
        (doctor_exit_code(&node, &[]) == 0).then_some(())
    });
}

#[test]
fn a_plugin_in_the_declarative_file_is_listed_again() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    let file = node.path("kong.yml");
    fs::write(&file, "_format_version: \"3.0\"\nplugins:\n- name: foo\n").unwrap();
    node.write_conf(&format!(
        "{}declarative_config = {}\n",
        node.read_conf(),
        file.display()
    ));
    node.start();
    assert_eq!(doctor_exit_code(&node, &[]), 0);

    edit_conf(&node, "plugins = bundled,foo", "plugins = bundled");
    let finding = expect_first_finding(&node, "IN_USE_NOT_ENABLED");
    assert_eq!(finding["subject"], "foo", "{finding:#}");
    assert_eq!(finding["can_fix"], true, "{finding:#}");

    // With Kong stopped, the doctor finds the use in the file.
    node.stop();
    let finding = expect_first_finding(&node, "IN_USE_NOT_ENABLED");
    assert!(
        finding["details"].to_string().contains("declarative"),
        "{finding:#}"
    );

    let (_, report) = doctor(&node, &["--fix"]);
    assert_eq!(finding_codes(&report), ["KONG_DOWN"], "{report:#}");
    node.start();
    assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"));
    assert_eq!(doctor_exit_code(&node, &[]), 0);
}

#[test]
fn a_prefix_that_kong_cannot_write_is_reported() {
    if !rustix::process::geteuid().is_root() {
        return skip("only root can do this to a node");
    }
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]).run_by(KONG_USER);
    node.start();
    assert_eq!(doctor_exit_code(&node, &[]), 0);

    chown(node.prefix(), Some(0), Some(0)).unwrap();
    expect_first_finding(&node, "PREFIX_NOT_WRITABLE");
    let before = node.read_conf();
    assert_eq!(
        doctor_exit_code(&node, &["--fix", "--yes"]),
        exit_code::ERROR
    );
    assert_eq!(node.read_conf(), before);
    chown(node.prefix(), Some(KONG_USER), Some(KONG_USER)).unwrap();
    assert_eq!(doctor_exit_code(&node, &[]), 0);
}

#[test]
fn a_full_disk_is_reported_before_its_consequences() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    let Some(disk) = SmallFilesystem::mount(&node.prefix(), "size=64m") else {
        return;
    };
    node.start();
    assert_eq!(doctor_exit_code(&node, &[]), 0);

    // Leave no byte free, and list a plugin without files. The doctor repairs the list only once
    // the disk has room again.
    let ballast = disk.fill(0);
    edit_conf(
        &node,
        "plugins = bundled,foo",
        "plugins = bundled,foo,ghost",
    );
    let before = node.read_conf();
    expect_first_finding(&node, "DISK_FULL");
    let (exit_status, report) = doctor(&node, &["--fix", "--yes"]);
    assert_eq!(exit_status, exit_code::ERROR, "{report:#}");
    assert_eq!(node.read_conf(), before);

    fs::remove_file(&ballast).unwrap();
    expect_first_finding(&node, "NO_HANDLER");
    assert_fix_heals(&node, &[]);

    // Stop Kong before its prefix is unmounted.
    node.stop();
}

#[test]
fn mistakes_that_hide_each_other_are_repaired_in_one_run() {
    // The faulty lines of kong.conf, and the consent that their repair needs.
    for (lines, args) in [
        ("plugin = bundled,foo\nlog_levl = notice", &[][..]),
        ("plugins = \"bundled,foo\"\nlog_levl = notice", &[]),
        ("plugin = bundled,foo,ghost", &[]),
        ("plugin = \"bundled,foo\"", &[]),
        ("plugins = \"bundled\",\"foo\",\"ghost\"", &[]),
        ("[kong]\nplugins = \"bundled,foo\"", &["--yes"]),
        ("[kong]\nplugin = bundled,foo", &["--yes"]),
        ("plugins = \"foo\"\nplugins = bundled,ghost", &["--yes"]),
    ] {
        let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
        node.start();
        configure_plugin(&node, "foo");
        edit_conf(&node, "plugins = bundled,foo", lines);
        let (exit_status, report) = doctor(&node, &[]);
        assert_eq!(exit_status, exit_code::ERROR, "{lines}: {report:#}");

        let (exit_status, report) = doctor(&node, &[&["--fix"], args].concat());
        assert_eq!(exit_status, 0, "{lines}: {report:#}");
        assert_eq!(doctor_exit_code(&node, &[]), 0, "{lines}");
        assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"), "{lines}");
        assert!(
            !node.read_conf().contains("ghost"),
            "{lines}: {}",
            node.read_conf()
        );
        let list_lines = node
            .read_conf()
            .lines()
            .filter(|l| l.starts_with("plugins = "))
            .count();
        assert_eq!(list_lines, 1, "{lines}: {}", node.read_conf());
    }
}

#[test]
fn every_problem_fixed_on_the_way_is_reported() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    configure_plugin(&node, "foo");
    edit_conf(&node, "plugins = bundled,foo", "plugin = bundled,foo,ghost");
    let (_, report) = doctor(&node, &["--fix"]);
    let fixed = report["fixed"].as_array().unwrap();
    assert!(fixed.contains(&json!("NO_HANDLER")), "{report:#}");
    write_plugin(&node, "ghost", "");
    assert_eq!(doctor_exit_code(&node, &[]), 0);
}

/// Starts a server that answers with `body` if a request has the token, and with 401 otherwise.
/// Returns its port.
fn start_token_server(token: &'static str, body: String) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let head = stream
                .by_ref()
                .lines()
                .map(Result::unwrap)
                .take_while(|line| !line.is_empty());
            let token_headers = head
                .filter(|line| line.eq_ignore_ascii_case(&format!("kong-admin-token: {token}")))
                .count();
            let (status, body) = if token_headers == 1 {
                ("200 OK", &*body)
            } else {
                ("401 Unauthorized", "{}")
            };
            let answer = format!(
                "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
                body.len()
            );
            stream.get_mut().write_all(answer.as_bytes()).unwrap();
        }
    });
    port
}

#[test]
fn a_plugin_that_throws_is_reported_until_its_workers_are_replaced() {
    let node = node_with_plugins("plugins = bundled,foo", &[]);
    write_plugin(
        &node,
        "foo",
        "function H:rewrite(conf) return conf.absent.field end",
    );
    node.start();
    let service = json!({"url": node.url("/"), "routes": [{"paths": ["/"]}]});
    let config =
        json!({"_format_version": "3.0", "services": [service], "plugins": [{"name": "foo"}]});
    assert_eq!(node.send("POST", "/config", config).0, 201);

    let proxy = format!("http://127.0.0.1:{}/", node.ports[0]);
    until("a request to fail", || {
        (kctl_tests::single_node::get(&proxy).ok()?.0 == 500).then_some(())
    });

    let finding = expect_first_finding(&node, "PLUGIN_THROWS").to_string();
    assert!(finding.contains("foo threw 1 Lua error"), "{finding}");
    assert!(
        finding.contains("handler.lua:2: attempt to index"),
        "{finding}"
    );

    write_plugin(&node, "foo", "");
    prepare_and_reload(&node);
    until("the finding to end", || {
        (!finding_codes(&doctor(&node, &[]).1).contains(&"PLUGIN_THROWS")).then_some(())
    });
}

#[test]
fn the_admin_token_is_sent_to_the_admin_api() {
    let node = node_with_plugins("plugins = bundled", &[]);
    node.start();
    // Point Kong's prepared settings at a fake Admin API that requires a token.
    let port = start_token_server("open-sesame", node.get("/").unwrap().1.to_string());
    let kong_env = node.prefix().join(".kong_env");
    let text = fs::read_to_string(&kong_env).unwrap();
    let edited_text = text.replace(
        &format!("127.0.0.1:{}", node.ports[1]),
        &format!("127.0.0.1:{port}"),
    );
    assert_ne!(edited_text, text);

    fs::write(&kong_env, edited_text).unwrap();
    let (_, report) = doctor(&node, &[]);
    assert!(
        finding_codes(&report).contains(&"ADMIN_API_REFUSED"),
        "{report:#}"
    );

    // The token file does not exist yet.
    let token = node.path("token");
    let (_, report) = doctor(&node, &["--admin-token-file", token.to_str().unwrap()]);
    assert!(
        finding_codes(&report).contains(&"ADMIN_TOKEN_UNREADABLE"),
        "{report:#}"
    );

    fs::write(&token, "open-sesame\n").unwrap();
    let (_, report) = doctor(&node, &["--admin-token-file", token.to_str().unwrap()]);
    assert!(
        !finding_codes(&report)
            .iter()
            .any(|code| code.starts_with("ADMIN_API")),
        "{report:#}"
    );
}
