//! `kctl doctor --local` on nodes that were broken on purpose: it reports the true cause first, and
//! repairs it where it says so. `KCTL_TEST_KONG` names a real Kong to use instead of the stand-in.
//!
//! In a finding, `can_fix` says that `--fix` repairs it, and `asks` that the repair needs `--yes`.

mod faults;
mod fixture;
mod misplaced_files;
mod notes;
mod versions;

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;

use fixture::{
    assert_fix_heals, configure_plugin, doctor, doctor_exit_code, edit_conf, expect_first_finding,
    finding_codes, node_with_plugins, plugin_dir, prepare_and_reload, run_doctor, write_plugin,
};
use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::output::assert_contains;
use kctl_tests::single_node::{Node, SCHEMA, handler};
use kctl_tests::workers::replace_workers;
use kctl_tests::{exit_code, skip, until};
use serde_json::{Value, json};

#[test]
fn a_healthy_node_has_no_findings_and_is_not_changed() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    let footprint = node.footprint();
    let (exit_status, report) = doctor(&node, &[]);
    assert_eq!(exit_status, 0, "{report:#}");
    assert_eq!(report["status"], "ok");
    assert!(report["passed"].as_array().unwrap().len() > 5, "{report:#}");
    assert_eq!(doctor_exit_code(&node, &["--fix"]), 0);
    assert_eq!(node.footprint(), footprint);

    let output = run_doctor(&node, &[]);
    let (checks, note) = output.stdout.split_once("\n– ").unwrap();
    assert!(
        checks.lines().all(|line| line.starts_with('✔')),
        "{output:?}"
    );
    assert_contains(note, "nginx_proxy_access_log = logs/kctl_access.log kctl\n");
    assert!(!output.stderr.is_empty(), "{output:?}");
}

#[test]
fn a_report_for_a_bug_says_what_works_and_quotes_nothing() {
    let node = node_with_plugins(
        "plugins = bundled,planted\npg_password = planted",
        &["planted"],
    );
    node.start();
    assert_contains(&run_doctor(&node, &["--report"]).stdout, "✔ preflight\n");

    write_plugin(&node, "planted", "error('planted-token')");
    assert_contains(&run_doctor(&node, &[]).stdout, "planted-token");
    let (exit_status, report) = doctor(&node, &["--report"]);
    assert_eq!(exit_status, 0, "{report:#}");
    let checks = report["nodes"][0]["checks"].as_array().unwrap();
    let preflight = checks
        .iter()
        .find(|check| check["name"] == "preflight")
        .unwrap();
    assert!(preflight["cause"]["code"].is_string(), "{report:#}");
    for private in ["planted", node.prefix().to_str().unwrap()] {
        assert!(!report.to_string().contains(private), "{report:#}");
    }
}

#[test]
fn a_plugin_in_use_is_listed_again() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    configure_plugin(&node, "foo");
    edit_conf(&node, "plugins = bundled,foo", "plugins = bundled");
    prepare_and_reload(&node);
    let finding = until("doctor to report NOT_READY", || {
        let (_, report) = doctor(&node, &[]);
        finding_codes(&report)
            .contains(&"NOT_READY")
            .then(|| report["findings"][0].clone())
    });
    assert_eq!(finding["code"], "IN_USE_NOT_ENABLED");
    assert_eq!(finding["subject"], "foo");
    assert_eq!(finding["can_fix"], true);
    assert_fix_heals(&node, &[]);
    assert!(node.read_conf().contains("plugins = bundled,foo"));
    assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"));
}

#[test]
fn an_unused_plugin_without_files_is_removed_from_the_list() {
    let node = node_with_plugins("plugins = bundled", &[]);
    node.start();
    edit_conf(&node, "plugins = bundled", "plugins = bundled,ghost");
    prepare_and_reload(&node);
    let finding = expect_first_finding(&node, "NO_HANDLER");
    assert_contains(
        finding["message"].as_str().unwrap(),
        "ghost is enabled but not installed",
    );
    assert_contains(
        finding["kong_says"].as_str().unwrap(),
        "ghost plugin is enabled but not installed",
    );
    assert_contains(finding["fix"].as_str().unwrap(), "or remove ghost from");
    assert_fix_heals(&node, &[]);
    assert_contains(&node.read_conf(), "plugins = bundled\n");
    assert_eq!(node.get("/").unwrap().0, 200);
}

#[test]
fn the_reason_why_a_plugin_does_not_load_is_found_without_a_running_kong() {
    struct Case<'a> {
        /// The expected first finding.
        code: &'a str,
        handler: Option<&'a str>,
        /// `None` leaves the file out.
        schema: Option<&'a str>,
    }

    let cases = [
        Case {
            code: "NO_SCHEMA",
            handler: Some("return { PRIORITY = 1, VERSION = \"1.0.0\" }"),
            schema: None,
        },
        Case {
            code: "PLUGIN_SYNTAX_ERROR",
            handler: Some("local H = { PRIORITY = 1\nfunction H:access() end\nreturn H"),
            schema: Some(SCHEMA),
        },
        Case {
            code: "MISSING_DEPENDENCY",
            handler: Some(
                "require \"resty.nowhere\"\nreturn { PRIORITY = 1, VERSION = \"1.0.0\" }",
            ),
            schema: Some(SCHEMA),
        },
        Case {
            code: "OLD_STYLE_PLUGIN",
            handler: Some(
                "local Base = require \"kong.plugins.base_plugin\"\n\
                 local H = Base:extend()\n\
                 return H",
            ),
            schema: Some("return { no_consumer = true, fields = { key = { type = \"string\" } } }"),
        },
        Case {
            code: "BAD_PRIORITY",
            handler: Some("return { PRIORITY = \"high\", VERSION = \"1.0.0\" }"),
            schema: Some(SCHEMA),
        },
        Case {
            code: "BAD_VERSION",
            handler: Some("return { PRIORITY = 1, VERSION = \"1.2.3.4\" }"),
            schema: Some(SCHEMA),
        },
        Case {
            code: "BAD_SCHEMA",
            handler: Some("return { PRIORITY = 1, VERSION = \"1.0.0\" }"),
            schema: Some(
                "return { name = \"NAME\", fields = { { config = { type = \"nonsense\" } } } }",
            ),
        },
        Case {
            code: "INIT_WORKER_FAILED",
            handler: Some(
                "local H = { PRIORITY = 1, VERSION = \"1.0.0\" }\n\
                 function H:init_worker() error(\"boom\") end\n\
                 return H",
            ),
            schema: Some(SCHEMA),
        },
    ];
    let node = node_with_plugins("plugins = bundled,bad", &["bad"]);

    for Case {
        code,
        handler,
        schema,
    } in cases
    {
        fs::remove_dir_all(plugin_dir(&node, "bad")).unwrap();
        fs::create_dir_all(plugin_dir(&node, "bad")).unwrap();
        for (file, text) in [("handler.lua", handler), ("schema.lua", schema)] {
            if let Some(text) = text {
                fs::write(
                    plugin_dir(&node, "bad").join(file),
                    text.replace("NAME", "bad"),
                )
                .unwrap();
            }
        }
        let finding = expect_first_finding(&node, code);
        assert_eq!(finding["subject"], "bad", "{finding:#}");
        let (_, report) = doctor(&node, &[]);
        assert!(finding_codes(&report).contains(&"KONG_DOWN"), "{report:#}");
    }
}

#[test]
fn files_that_workers_cannot_read_are_made_readable() {
    if !rustix::process::geteuid().is_root() {
        return skip("only root can run workers as another user");
    }
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    let set_mode =
        |path: PathBuf, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    set_mode(plugin_dir(&node, "foo").join("handler.lua"), 0o600);
    set_mode(plugin_dir(&node, "foo"), 0o700);
    let (exit_status, report) = doctor(&node, &[]);

    // The stand-in's workers run as root here, so the doctor finds nothing until Kong is stopped.
    if exit_status == 0 {
        assert!(std::env::var_os("KCTL_TEST_KONG").is_none(), "{report:#}");
        node.stop();
    }

    let finding = expect_first_finding(&node, "FILES_UNREADABLE");
    assert!(
        finding["details"].to_string().contains("handler.lua"),
        "{finding:#}"
    );

    let (_, report) = doctor(&node, &["--fix"]);
    assert!(
        !finding_codes(&report).contains(&"FILES_UNREADABLE"),
        "{report:#}"
    );
    assert_eq!(
        fs::metadata(plugin_dir(&node, "foo").join("handler.lua"))
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o644
    );
}

#[test]
fn miswritten_lines_of_kong_conf_are_corrected() {
    struct Case<'a> {
        /// The expected first finding.
        code: &'a str,
        /// The text that replaces the correct `plugins` line.
        line: &'a str,
        is_fixed_without_consent: bool,
    }

    let cases = [
        Case {
            code: "CONF_KEY_UNKNOWN",
            line: "plugin = bundled,foo",
            is_fixed_without_consent: true,
        },
        Case {
            code: "CONF_KEY_UNKNOWN",
            line: "plugins: bundled,foo",
            is_fixed_without_consent: true,
        },
        Case {
            code: "PLUGINS_QUOTED",
            line: "plugins = \"bundled,foo\"",
            is_fixed_without_consent: true,
        },
        Case {
            code: "PLUGINS_MALFORMED",
            line: "plugins = bundled foo",
            is_fixed_without_consent: true,
        },
        Case {
            code: "PLUGINS_MALFORMED",
            line: "plugins = [\n  bundled,\n  foo\n]",
            is_fixed_without_consent: true,
        },
        Case {
            code: "CONF_SECTION",
            line: "[kong]\nplugins = bundled,foo",
            is_fixed_without_consent: false,
        },
        Case {
            code: "CONF_KEY_TWICE",
            line: "plugins = bundled,foo\nplugins = bundled",
            is_fixed_without_consent: false,
        },
        Case {
            code: "PLUGINS_EMPTY",
            line: "plugins =",
            is_fixed_without_consent: false,
        },
    ];
    for Case {
        code,
        line,
        is_fixed_without_consent,
    } in cases
    {
        let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
        node.start();
        configure_plugin(&node, "foo");
        edit_conf(&node, "plugins = bundled,foo", line);
        let finding = expect_first_finding(&node, code);
        assert_eq!(finding["can_fix"], true, "{finding:#}");
        assert_eq!(finding["asks"], !is_fixed_without_consent, "{finding:#}");

        if !is_fixed_without_consent {
            let before = node.read_conf();
            let output = run_doctor(&node, &["--fix"]);
            assert_eq!(output.code, exit_code::USAGE, "{output:?}");
            assert!(output.stderr.contains("CONSENT_REQUIRED"), "{output:?}");
            assert_eq!(node.read_conf(), before);
        }
        let workers_before = node.workers();
        assert_fix_heals(
            &node,
            if is_fixed_without_consent {
                &[]
            } else {
                &["--yes"]
            },
        );
        assert_ne!(node.workers(), workers_before, "Kong must have reloaded");
        assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"), "{code}");
        assert_contains(&node.read_conf(), "plugins = bundled,foo");
    }
}

#[test]
fn a_second_lua_package_path_that_hides_plugins_is_repaired() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    let before = node.read_conf();
    node.write_conf(&format!(
        "{before}lua_package_path = /srv/more/?.lua;;   # for the next one\n"
    ));
    let finding = expect_first_finding(&node, "CONF_KEY_TWICE");
    assert_eq!(finding["subject"], "lua_package_path", "{finding:#}");
    assert_eq!(finding["asks"], true, "{finding:#}");
    assert!(
        finding["details"].to_string().contains("the files of foo"),
        "{finding:#}"
    );
    assert_fix_heals(&node, &["--yes"]);
    assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"));

    let after = node.read_conf();
    assert!(after.contains("plugins = bundled,foo"), "{after}");
    assert!(after.ends_with("   # for the next one\n"), "{after}");
}

#[test]
fn only_ignored_settings_cause_warnings() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    let before = node.read_conf();
    let dictionaries =
        "nginx_http_lua_shared_dict = foos 1m\nnginx_http_lua_shared_dict = bars 1m\n";
    node.write_conf(&format!("{before}log_level: debug\n{dictionaries}"));
    node.start();
    let (exit_status, report) = doctor(&node, &[]);
    assert_eq!(exit_status, exit_code::FINDINGS, "{report:#}");
    assert_eq!(
        finding_codes(&report),
        vec!["CONF_KEY_UNKNOWN", "CONF_KEY_TWICE"],
        "{report:#}"
    );

    let fix = report["findings"][1]["fix"].as_str().unwrap();
    assert!(
        fix.contains("`nginx_http_lua_shared_dict = foos 1m; lua_shared_dict bars 1m`"),
        "{fix}"
    );

    // A file that Kong cannot read at all is an error.
    let utf16: Vec<u8> = format!("\u{feff}{before}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    fs::write(node.conf(), utf16).unwrap();
    assert_eq!(
        expect_first_finding(&node, "CONF_UTF16")["severity"],
        "error"
    );
}

#[test]
fn changes_that_kong_has_not_loaded_are_found_and_loaded() {
    let node = node_with_plugins("plugins = bundled", &["foo"]);
    node.start();
    edit_conf(&node, "plugins = bundled", "plugins = bundled,foo");
    expect_first_finding(&node, "CONF_NOT_PREPARED");
    let conf = node.conf();
    let prefix = node.prefix();
    let output = node.kong(&[
        "prepare",
        "-c",
        conf.to_str().unwrap(),
        "-p",
        prefix.to_str().unwrap(),
    ]);
    assert!(output.status.success());

    expect_first_finding(&node, "PREPARED_NOT_RELOADED");
    assert_fix_heals(&node, &[]);
    assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"));
}

#[test]
fn an_environment_variable_that_overrides_kong_conf_is_named() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"])
        .with_environment(&[("KONG_PLUGINS", "bundled")]);
    node.start();
    let finding = expect_first_finding(&node, "ENV_OVERRIDES_CONF");
    assert_contains(finding["message"].as_str().unwrap(), "KONG_PLUGINS");
    assert_eq!(finding["can_fix"], false);
    let footprint = node.footprint();
    assert_eq!(doctor_exit_code(&node, &["--fix"]), exit_code::ERROR);
    assert_eq!(node.footprint(), footprint);
}

#[test]
fn a_kong_conf_that_kong_does_not_use_is_detected() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    node.start();
    // Another file with the same prefix. It differs in several settings and is older than Kong's
    // start, so it cannot be a recent edit of the right file.
    let other = node.path("other.conf");
    let text = node
        .read_conf()
        .replace("plugins = bundled,foo", "plugins = bundled")
        .replace("nginx_worker_processes = 2", "nginx_worker_processes = 1");
    let text = text
        .replace("anonymous_reports = off", "anonymous_reports = on")
        .replace("admin_gui_listen = off\n", "");
    fs::write(&other, text + "log_level = debug\n").unwrap();
    let an_hour_ago = std::time::SystemTime::now() - std::time::Duration::from_hours(1);
    fs::File::options()
        .append(true)
        .open(&other)
        .unwrap()
        .set_modified(an_hour_ago)
        .unwrap();
    let mut command = Command::new(kctl_binary());
    command.env("KCTL_TEST_ETC", node.path("etc"));
    command.args([
        "doctor",
        "--local",
        "--conf",
        other.to_str().unwrap(),
        "--kong",
        node.bin.to_str().unwrap(),
        "-o",
        "json",
    ]);
    let report: Value = serde_json::from_slice(&command.output().unwrap().stdout).unwrap();
    assert_eq!(
        finding_codes(&report).first(),
        Some(&"WRONG_CONF"),
        "{report:#}"
    );
    assert!(
        report["findings"][0]["message"]
            .as_str()
            .unwrap()
            .contains("kong.conf"),
        "{report:#}"
    );
}

#[test]
fn dangling_links_and_shadowed_files_are_reported() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    fs::rename(plugin_dir(&node, "foo"), node.path("elsewhere")).unwrap();
    symlink(node.path("elsewhere"), plugin_dir(&node, "foo")).unwrap();
    node.start();
    assert_eq!(doctor_exit_code(&node, &[]), 0);
    fs::rename(node.path("elsewhere"), node.path("moved")).unwrap();
    let finding = expect_first_finding(&node, "LINK_DANGLING");
    assert_eq!(finding["subject"], "foo");
    fs::rename(node.path("moved"), node.path("elsewhere")).unwrap();

    // A second copy, earlier in the Lua path, shadows the first.
    let path = format!("{}/?.lua;", node.path("second").display());
    edit_conf(
        &node,
        "lua_package_path = ",
        &format!("lua_package_path = {path}"),
    );
    let second = node.path("second/kong/plugins/foo");
    fs::create_dir_all(&second).unwrap();
    fs::write(second.join("handler.lua"), handler("9.0.0", "")).unwrap();
    fs::write(second.join("schema.lua"), SCHEMA.replace("NAME", "foo")).unwrap();
    replace_workers(&node.prefix(), || prepare_and_reload(&node));
    assert_eq!(node.loaded("foo").as_deref(), Some("9.0.0"));
    let finding = expect_first_finding(&node, "FILES_SHADOWED");
    assert_contains(finding["message"].as_str().unwrap(), "second");
}

#[test]
fn a_stopped_kong_and_a_stale_pid_file_are_told_apart() {
    let node = node_with_plugins("plugins = bundled", &[]);
    node.start();
    node.signal("STOP");
    until("the master to stop", || {
        finding_codes(&doctor(&node, &[]).1)
            .contains(&"KONG_STOPPED")
            .then_some(())
    });
    expect_first_finding(&node, "KONG_STOPPED");
    let (exit_status, report) = doctor(&node, &["--fix", "--yes"]);
    assert_eq!(exit_status, 0, "{report:#}");
    assert!(node.pid().is_some());
    node.stop();
    expect_first_finding(&node, "KONG_DOWN");

    // The process id in the pid file now belongs to another process.
    fs::write(
        node.prefix().join("pids/nginx.pid"),
        format!("{}\n", std::process::id()),
    )
    .unwrap();
    let finding = expect_first_finding(&node, "STALE_PID_FILE");

    // The message quotes the start of that process's command line.
    let message = finding["message"].as_str().unwrap();
    let executable = std::env::args().next().unwrap();
    assert_contains(message, &executable[..executable.floor_char_boundary(40)]);
    let (_, report) = doctor(&node, &["--fix"]);
    assert_eq!(finding_codes(&report), ["KONG_DOWN"], "{report:#}");
    assert!(node.pid().is_none());
}

#[test]
fn an_unreachable_database_is_reported() {
    let Some((node, database)) = Node::on_database() else {
        return;
    };
    assert_eq!(doctor_exit_code(&node, &[]), 0);
    database.disconnect();
    expect_first_finding(&node, "DATABASE_UNREACHABLE");
    let conf = node.read_conf();
    assert_eq!(doctor_exit_code(&node, &["--fix"]), exit_code::ERROR);
    assert_eq!(node.read_conf(), conf);

    database.reconnect();
    until("the database", || {
        (doctor_exit_code(&node, &[]) == 0).then_some(())
    });
}

#[test]
fn a_plugin_with_an_entity_in_the_database_is_listed_again() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };
    let text = format!(
        "{}lua_package_path = {}/?.lua;;\nplugins = bundled,foo\n",
        node.read_conf(),
        node.path("lua").display()
    );
    node.write_conf(&text);
    write_plugin(&node, "foo", "");
    replace_workers(&node.prefix(), || prepare_and_reload(&node));
    node.create("/plugins", json!({ "name": "foo" }));

    edit_conf(&node, "plugins = bundled,foo", "plugins = bundled");
    let finding = expect_first_finding(&node, "IN_USE_NOT_ENABLED");
    assert!(
        finding["details"][0]
            .as_str()
            .unwrap()
            .contains("1 configuration references it"),
        "{finding:#}"
    );
    if std::env::var_os("KCTL_TEST_KONG").is_some() {
        // A stopped Kong does not answer, but its database does.
        node.stop();
        expect_first_finding(&node, "IN_USE_NOT_ENABLED");
        let (_, report) = doctor(&node, &["--fix"]);
        assert_eq!(finding_codes(&report), ["KONG_DOWN"], "{report:#}");
        node.start();
    } else {
        assert_fix_heals(&node, &[]);
    }
    assert_eq!(node.loaded("foo").as_deref(), Some("1.0.0"));
}

#[test]
fn an_unusable_kong_or_kong_conf_is_the_first_finding() {
    let node = node_with_plugins("plugins = bundled,foo,ghost", &["foo"]);
    let doctor_with_kong = |kong: &str| {
        let mut command = Command::new(kctl_binary());
        command.args([
            "doctor",
            "--local",
            "--conf",
            node.conf().to_str().unwrap(),
            "--kong",
            kong,
            "-o",
            "json",
        ]);
        let output: KctlOutput = command.output().unwrap().into();
        (
            output.code,
            serde_json::from_str::<Value>(&output.stdout)
                .unwrap_or_else(|e| panic!("{e}: {output:?}")),
        )
    };
    let (exit_status, report) = doctor_with_kong("/nowhere/kong");
    assert_eq!(exit_status, exit_code::ERROR, "{report:#}");
    assert_eq!(finding_codes(&report)[0], "KONG_NOT_FOUND", "{report:#}");

    // Even without a Kong, the doctor sees that `ghost` has no files.
    assert!(finding_codes(&report).contains(&"NO_HANDLER"), "{report:#}");

    // Unusable contents of kong.conf. `None` deletes the file.
    for (code, text) in [
        ("CONF_EMPTY", Some(String::new())),
        ("CONF_UNPARSABLE", Some(format!("{}[\n", node.read_conf()))),
        (
            "CONF_IS_NGINX",
            Some("events {\n  worker_connections 64;\n}\n".into()),
        ),
        (
            "CONF_REFUSED",
            Some(format!("{}log_level = nonsense\n", node.read_conf())),
        ),
        (
            "NGINX_DIRECTIVE_INVALID",
            Some(format!(
                "{}nginx_proxy_no_such_directive = 1\n",
                node.read_conf()
            )),
        ),
        ("CONF_MISSING", None),
    ] {
        let before = node.read_conf();
        match &text {
            Some(text) => node.write_conf(text),
            None => fs::remove_file(node.conf()).unwrap(),
        }
        let (exit_status, report) = doctor_with_kong(node.bin.to_str().unwrap());
        assert_eq!(exit_status, exit_code::ERROR, "{report:#}");
        assert_eq!(finding_codes(&report)[0], code, "{report:#}");
        node.write_conf(&before);
    }

    // `--conf` needs `--local`.
    let usage = Command::new(kctl_binary())
        .args(["doctor", "--conf", "/x"])
        .output()
        .unwrap();
    assert_eq!(usage.status.code(), Some(exit_code::USAGE));
}

#[test]
fn a_deleted_setting_that_is_still_prepared_is_repaired() {
    let node = node_with_plugins("plugins = bundled", &[]);
    node.start();
    let original_conf = node.read_conf();

    // The reload fails, but leaves the directive in Kong's prepared files.
    node.write_conf(&format!(
        "{original_conf}nginx_proxy_no_such_directive = 1\n"
    ));
    let conf = node.conf();
    let prefix = node.prefix();
    let output = node.kong(&[
        "reload",
        "-c",
        conf.to_str().unwrap(),
        "-p",
        prefix.to_str().unwrap(),
    ]);
    assert!(!output.status.success());

    node.write_conf(&original_conf);
    let finding = expect_first_finding(&node, "NGINX_DIRECTIVE_INVALID");
    assert_contains(finding["kong_says"].as_str().unwrap(), "no_such_directive");
    assert_fix_heals(&node, &[]);
}
