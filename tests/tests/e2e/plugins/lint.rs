//! `kctl plugin lint`, its formats for people and programs, and the same checks before an install.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use kctl_package::{LoadOptions, NoEvaluator, load};
use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::plugins::{self, BROKEN, SCHEMA};
use kctl_tests::{exit_code, repository_path};
use serde_json::Value;

fn kctl(args: &[&str]) -> KctlOutput {
    Command::new(kctl_binary())
        .args(args)
        .env("HOME", "/nonexistent")
        .output()
        .unwrap()
        .into()
}

fn lint(path: &Path, extra_args: &[&str]) -> KctlOutput {
    kctl(&[&["plugin", "lint", path.to_str().unwrap()], extra_args].concat())
}

fn json(output: &KctlOutput) -> Value {
    serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"))
}

/// The rules of all findings in one plugin's report, in order.
fn rule_names(report: &Value) -> Vec<&str> {
    let findings = report["findings"].as_array().unwrap();
    findings
        .iter()
        .map(|finding| finding["rule"].as_str().unwrap())
        .collect()
}

/// Writes a plugin with this handler.
fn write_plugin(root: &Path, name: &str, handler: &str) -> PathBuf {
    plugins::write(root, name, name, Some(handler), Some(SCHEMA))
}

#[test]
fn a_good_plugin_passes_and_every_broken_one_fails() {
    let temp = tempfile::tempdir().unwrap();
    let good = lint(&plugins::working(temp.path(), "probe", "1.0.0"), &[]);
    assert_eq!(good.code, 0, "{good:?}");
    assert!(
        good.stdout.starts_with("✔ lint  probe 1.0.0   0 errors"),
        "{good:?}"
    );

    for (kind, code) in [
        ("syntax error", "SYNTAX_ERROR"),
        ("no schema", "SCHEMA_MISSING"),
        ("no handler", "HANDLER_MISSING"),
        ("bad PRIORITY", "PRIORITY_INVALID"),
        ("bad VERSION", "HANDLER_VERSION_INVALID"),
        ("bad schema", "SCHEMA_INVALID"),
        ("returns nothing", "HANDLER_INVALID"),
    ] {
        let broken = BROKEN
            .iter()
            .find(|b| b.kind == kind)
            .unwrap()
            .write(temp.path(), "probe");
        let output = lint(&broken, &["-o", "json"]);
        assert_eq!(output.code, exit_code::ERROR, "{kind}: {output:?}");

        let finding = &json(&output)[0]["findings"][0];
        assert_eq!(finding["rule"].as_str(), Some(code), "{kind}");
        assert_eq!(finding["severity"].as_str(), Some("error"), "{kind}");
        assert!(!finding["help"].as_str().unwrap().is_empty());
        let output = lint(&broken, &[]);
        assert_eq!(output.code, exit_code::ERROR, "{output:?}");
        assert!(output.stdout.starts_with('✖'), "{output:?}");
        assert!(output.stdout.contains(code), "{output:?}");
        assert!(output.stderr.is_empty(), "{output:?}");
    }
}

#[test]
fn all_output_formats_report_the_same_findings() {
    let temp = tempfile::tempdir().unwrap();
    let path = write_plugin(
        temp.path(),
        "probe",
        "local H = {}\nfunction H:access() counter = 1 end\nreturn H)\n",
    );
    let human = lint(&path, &[]);
    assert!(
        human
            .stdout
            .contains("kong/plugins/probe/handler.lua:3: '<eof>' expected near ')'"),
        "{human:?}"
    );

    let sarif = json(&lint(&path, &["-o", "sarif"]));
    assert_eq!(sarif["version"], "2.1.0");
    let run = &sarif["runs"][0];
    let result = &run["results"][0];
    assert_eq!(result["ruleId"], "SYNTAX_ERROR");
    assert_eq!(result["level"], "error");

    let location = &result["locations"][0]["physicalLocation"];
    assert_eq!(
        location["artifactLocation"]["uri"],
        "kong/plugins/probe/handler.lua"
    );
    assert_eq!(location["region"]["startLine"], 3);

    let rules = run["tool"]["driver"]["rules"].as_array().unwrap();
    assert!(rules.iter().any(|r| r["id"] == result["ruleId"]));

    // Every format fails on the finding. Invalid options are usage errors.
    for (args, exit_status) in [
        (&["-o", "yaml"][..], exit_code::ERROR),
        (&["-o", "jsonl"], exit_code::ERROR),
        (&["-o", "human"], exit_code::ERROR),
        (&["--kong", "nonsense"], exit_code::USAGE),
        (&["--policy", "NO_SUCH=error"], exit_code::USAGE),
        (&["--policy", "SYNTAX_ERROR=off"], exit_code::USAGE),
    ] {
        assert_eq!(lint(&path, args).code, exit_status, "{args:?}");
    }
    assert_eq!(kctl(&["version", "-o", "sarif"]).code, exit_code::USAGE);
    assert_eq!(
        lint(Path::new("/nonexistent/x"), &[]).code,
        exit_code::ERROR
    );
}

#[test]
fn the_kong_version_and_the_policy_change_the_findings() {
    let temp = tempfile::tempdir().unwrap();
    // Kong 3.0 removed the base plugin.
    let old_handler = "local B = require 'kong.plugins.base_plugin'\n\
        local H = B:extend()\n\
        H.PRIORITY = 7001\n\
        return H\n";
    let path = write_plugin(temp.path(), "probe", old_handler);
    lint(&path, &["--kong", "2.8"]).ok();
    let output = lint(&path, &["--kong", "3.x", "-o", "json"]);
    assert_eq!(output.code, exit_code::ERROR);
    assert_eq!(json(&output)[0]["findings"][0]["rule"], "BASE_PLUGIN_GONE");

    // A policy turns a warning into an error, or switches it off.
    let shell =
        "return { PRIORITY = 7001, VERSION = '1.0.0', access = function() os.execute('id') end }\n";
    let path = write_plugin(temp.path(), "shell", shell);
    let output = lint(&path, &[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("warning"), "{output:?}");
    assert!(output.stdout.contains("RUNS_COMMANDS"), "{output:?}");
    assert_eq!(
        lint(&path, &["--policy", "RUNS_COMMANDS=error"]).code,
        exit_code::ERROR
    );

    let output = lint(&path, &["--policy", "RUNS_COMMANDS=off"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(!output.stdout.contains("RUNS_COMMANDS"), "{output:?}");
}

#[test]
fn all_plugins_of_a_repository_are_checked() {
    let temp = tempfile::tempdir().unwrap();
    let repo = temp.path().join("repo");
    let good = "return { PRIORITY = 7001, VERSION = '1.0.0' }";
    for (name, handler) in [("one", good), ("two", "return {}")] {
        let lua = repo.join(name).join("kong/plugins").join(name);
        std::fs::create_dir_all(&lua).unwrap();
        std::fs::write(lua.join("handler.lua"), handler).unwrap();
        std::fs::write(lua.join("schema.lua"), SCHEMA.replace("NAME", name)).unwrap();
    }

    let output = lint(&repo, &["-o", "json"]);
    let reports = json(&output);
    let errors: Vec<_> = reports
        .as_array()
        .unwrap()
        .iter()
        .map(|r| (r["plugin"].as_str(), r["errors"].as_u64()))
        .collect();
    assert_eq!(output.code, exit_code::ERROR);
    assert_eq!(errors, vec![(Some("one"), Some(0)), (Some("two"), Some(1))]);

    lint(&repo, &["--name", "one"]).ok();
    let output = kctl(&["plugin", "pack", repo.to_str().unwrap()]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("MULTIPLE_PLUGINS"), "{output:?}");
    assert!(output.stderr.contains("\"one\", \"two\""), "{output:?}");
    assert_eq!(
        kctl(&["plugin", "pack", repo.to_str().unwrap(), "--name", "two"]).code,
        exit_code::ERROR
    );
}

#[test]
fn a_generated_plugin_has_no_warnings() {
    let temp = tempfile::tempdir().unwrap();
    for name in ["fresh-start", "Odd_Name2", "1st", "test"] {
        let root = temp.path().join(name);
        kctl(&["plugin", "new", name, "--directory", root.to_str().unwrap()]).ok();
        let output = lint(&root, &["-o", "json"]);
        let report = &json(&output)[0];
        assert_eq!(report["plugin"], name);
        assert_eq!(report["version"], "0.1.0");
        assert_eq!(output.code, 0, "{name}: {report}");
        assert_eq!(report["warnings"], 0, "{name}: {report}");
    }
}

#[test]
fn a_bundled_name_is_rejected_only_for_versions_that_have_the_plugin() {
    let temp = tempfile::tempdir().unwrap();
    let root = write_plugin(
        temp.path(),
        "redirect",
        "return { PRIORITY = 7001, VERSION = '1.0.0' }",
    );
    for (kong, is_bundled) in [("3.4", false), ("2.8", false), ("3.9", true)] {
        let code = if is_bundled {
            exit_code::ERROR
        } else {
            exit_code::SUCCESS
        };
        let output = lint(&root, &["--kong", kong]);
        assert_eq!(output.code, code, "{kong}: {output:?}");
        assert_eq!(
            output.stdout.contains("PLUGIN_BUNDLED"),
            is_bundled,
            "{kong}: {output:?}"
        );

        let file = temp.path().join("x.rock");
        let pack_args = [
            "plugin",
            "pack",
            root.to_str().unwrap(),
            "--kong",
            kong,
            "--file",
            file.to_str().unwrap(),
        ];
        assert_eq!(kctl(&pack_args).code, code, "{kong}");
    }

    let output = kctl(&[
        "plugin",
        "new",
        "redirect",
        "--directory",
        temp.path().join("new").to_str().unwrap(),
    ]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("PLUGIN_BUNDLED"), "{output:?}");
}

#[test]
fn the_sample_of_kctl_dev_has_no_warnings() {
    let out = lint(&repository_path("sandbox/sample"), &[]).ok();
    assert!(out.contains("0 errors, 0 warnings"), "{out}");
}

/// A plugin that never ends, takes all memory or exits is reported as a finding in its own file,
/// within the time limit.
#[test]
fn a_plugin_cannot_hang_or_crash_the_linter() {
    struct Case<'a> {
        name: &'a str,
        handler: &'a str,
        /// The beginning of the rule's name in the first finding.
        code: &'a str,
    }

    let temp = tempfile::tempdir().unwrap();
    let cases = [
        Case {
            name: "loop",
            handler: "while true do end",
            code: "LOAD_ENDLESS",
        },
        Case {
            name: "caught",
            handler: "while true do pcall(function() while true do end end) end",
            code: "LOAD_ENDLESS",
        },
        Case {
            name: "pattern",
            handler: "local s = ('a'):rep(40) s:find(('a*'):rep(40) .. 'b')",
            code: "LOAD_ENDLESS",
        },
        Case {
            name: "memory",
            handler: "local t = {} for i = 1, 1e9 do t[i] = ('x'):rep(1024) .. i end",
            code: "LOAD_",
        },
        Case {
            name: "text",
            handler: "local s = ('x'):rep(1e9)",
            code: "LOAD_",
        },
        Case {
            name: "recursion",
            handler: "local function f() return 1 + f() end f()",
            code: "LOAD_ERROR",
        },
        Case {
            name: "exit",
            handler: "os.exit(0)",
            code: "OS_EXIT",
        },
        Case {
            name: "nested",
            handler: &format!("return {}1{}", "(".repeat(20_000), ")".repeat(20_000)),
            code: "SYNTAX_ERROR",
        },
    ];
    for Case {
        name,
        handler,
        code,
    } in cases
    {
        let path = write_plugin(temp.path(), name, handler);
        let output = lint(&path, &["-o", "json"]);
        let report = &json(&output)[0];
        let finding = &report["findings"][0];
        assert_eq!(output.code, exit_code::ERROR, "{name}: {output:?}");
        assert!(
            finding["rule"].as_str().unwrap().starts_with(code),
            "{name}: {report:#}"
        );
        assert_eq!(
            finding["file"],
            format!("kong/plugins/{name}/handler.lua"),
            "{name}: {report:#}"
        );
    }
}

/// The linter loads the plugin's own modules. Copies of Kong's modules are ignored, and missing
/// modules are listed as needs.
#[test]
fn modules_beside_a_plugin_cause_no_errors() {
    let temp = tempfile::tempdir().unwrap();
    let handler = "require 'resty.http' require 'acme.util' require 'kong.acme.more' \
                   return { PRIORITY = 1, VERSION = '1.0.0' }";
    let plugin = write_plugin(temp.path(), "probe", handler);
    let root = plugin.as_path();
    let write = |path: &str, text: &str| {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    write("resty/http.lua", "error('a copy')");
    write("acme/util.lua", "require 'resty.absent' return {}");
    write("kong/acme/more.lua", "return {}");
    write("kong/plugins/key-auth/more.lua", "return {}");
    let output = lint(root, &["-o", "json"]);
    assert_eq!(output.code, 0, "{output:?}");

    let report = &json(&output)[0];
    assert_eq!(report["verdict"], "loads with needs", "{report}");
    assert_eq!(report["needs"], serde_json::json!(["resty.absent"]));
    let rules = rule_names(report);
    assert!(rules.contains(&"MODULE_KONGS_OWN"), "{rules:?}");
    assert!(rules.contains(&"DEPENDENCY"), "{rules:?}");

    // With `--allow-shadow` the plugin's copy is loaded instead of Kong's module.
    let output = lint(root, &["--allow-shadow", "-o", "json"]);
    assert_eq!(
        json(&output)[0]["findings"][0]["rule"],
        "LOAD_ERROR",
        "{output:?}"
    );
    assert_eq!(
        json(&output)[0]["findings"][0]["file"],
        "resty/http.lua",
        "{output:?}"
    );
}

#[test]
fn an_invalid_rockspec_does_not_hide_errors_of_the_plugin() {
    let temp = tempfile::tempdir().unwrap();
    let root = write_plugin(
        temp.path(),
        "probe",
        "return { PRIORITY = 'high', VERSION = '1.0.0' }",
    );
    let spec = "package = 'kong-plugin-probe' version = '1.0.0-1' source = { url = 'git://x' } \
        build = { type = 'make' }";
    std::fs::write(root.join("kong-plugin-probe-1.0.0-1.rockspec"), spec).unwrap();
    let output = lint(&root, &["-o", "json"]);
    let report = &json(&output)[0];
    let rules = rule_names(report);
    assert_eq!(
        &rules[..2],
        ["ROCKSPEC_BUILD_TYPE", "PRIORITY_INVALID"],
        "{report}"
    );
    assert_eq!(output.code, exit_code::ERROR);
    assert_eq!(report["verdict"], "refused");
    assert_eq!(report["errors"], 2);
    assert_eq!(report["plugin"], "probe");
    assert_eq!(report["digest"], "");
}

#[test]
fn rockspecs_run_without_side_effects() {
    struct Case<'a> {
        case: &'a str,
        /// The rockspec's text after `head`.
        source: String,
        /// The rule that rejects the rockspec; `None` if it is valid.
        code: Option<&'a str>,
    }

    let temp = tempfile::tempdir().unwrap();
    let marker = temp.path().join("a-command-ran");
    let head = "package = 'kong-plugin-probe'\nversion = '1.0.0-1'\nsource = { url = 'git://x' }\n";
    let good = "local n = 'probe'\n\
        build = { modules = { ['kong.plugins.' .. n .. '.handler'] = ('src/%s.lua'):format('h'), \
        ['kong.plugins.probe.schema'] = 'src/s.lua' } }";
    let cases = [
        Case {
            case: "computed",
            source: good.to_owned(),
            code: None,
        },
        Case {
            case: "endless",
            source: "while true do end".into(),
            code: Some("ROCKSPEC_ENDLESS"),
        },
        Case {
            case: "pattern",
            source: "local s = ('a'):rep(40) s:find(('a*'):rep(40) .. 'b')".into(),
            code: Some("ROCKSPEC_ENDLESS"),
        },
        Case {
            case: "bomb",
            source: "build = { x = ('x'):rep(1e9) }".into(),
            code: Some("ROCKSPEC_ENDLESS"),
        },
        Case {
            case: "command",
            source: format!("os.execute('touch {}')", marker.display()),
            code: Some("ROCKSPEC_INVALID"),
        },
        Case {
            case: "file",
            source: "build = { x = io.open('/etc/passwd') }".into(),
            code: Some("ROCKSPEC_INVALID"),
        },
        Case {
            case: "bytecode",
            source: "\u{1b}LJ".into(),
            code: Some("ROCKSPEC_INVALID"),
        },
        Case {
            case: "unknown field",
            source: format!("{good}\nnonsense = 1"),
            code: Some("ROCKSPEC_INVALID"),
        },
    ];
    for Case { case, source, code } in cases {
        let root = temp.path().join(case);
        std::fs::create_dir_all(root.join("src")).unwrap();
        std::fs::write(
            root.join("src/h.lua"),
            "return { PRIORITY = 7001, VERSION = '1.0.0' }",
        )
        .unwrap();
        std::fs::write(root.join("src/s.lua"), SCHEMA.replace("NAME", "probe")).unwrap();

        // Lua recognizes bytecode only at the start of a file.
        let source = if case == "bytecode" {
            source
        } else {
            format!("{head}{source}")
        };
        std::fs::write(root.join("kong-plugin-probe-1.0.0-1.rockspec"), source).unwrap();
        let output = lint(&root, &["-o", "json"]);
        assert!(!marker.exists(), "{case}");
        let report = &json(&output)[0];
        match code {
            None => {
                assert_eq!(output.code, 0, "{case}: {report:#}");
                assert_eq!(
                    report["plugin"].as_str(),
                    Some("probe"),
                    "{case}: {report:#}"
                );
            }
            Some(code) => {
                assert_eq!(output.code, exit_code::ERROR, "{case}: {report:#}");
                assert_eq!(
                    report["findings"][0]["rule"].as_str(),
                    Some(code),
                    "{case}: {report:#}"
                );
                let output = kctl(&["plugin", "pack", root.to_str().unwrap()]);
                assert_eq!(output.code, exit_code::ERROR, "{case}: {output:?}");
                assert!(output.stderr.contains(code), "{case}: {output:?}");
            }
        }
    }
}

#[test]
fn an_install_with_lint_errors_changes_nothing() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let broken = BROKEN
        .iter()
        .find(|b| b.kind == "syntax error")
        .unwrap()
        .write(root, "probe");
    let started = Instant::now();
    let output = cluster.install(&broken);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("SYNTAX_ERROR"), "{output:?}");
    assert!(output.stderr.contains("handler.lua:"), "{output:?}");
    assert!(output.stderr.contains("--no-lint"), "{output:?}");

    eprintln!("rejected after {:?}", started.elapsed());
    assert_eq!(
        cluster
            .json(&["operation", "list"])
            .as_array()
            .map(Vec::len),
        Some(0)
    );

    // Without the linter, the plugin reaches the node and fails there.
    let output = cluster.install_without_lint(&broken);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    let good = plugins::working(root, "probe", "1.0.0");
    let output = cluster.install_with(&good, &["-v"]);
    assert_eq!(output.code, 0, "{output:?}");

    let digest = load(&good, &LoadOptions::default(), &NoEvaluator)
        .unwrap()
        .digest()
        .to_string();
    for line in [
        "✔ packed     probe 1.0.0   2 files",
        &digest,
        "▲ lint: PRIORITY 801",
    ] {
        assert!(output.stderr.contains(line), "{line}: {output:?}");
    }
}

#[test]
fn conflicting_modules_of_a_repository_are_reported() {
    let temp = tempfile::tempdir().unwrap();
    let handler = "local both = require \"resty.both\" return { PRIORITY = 7001, \
        VERSION = \"1.0.0\", x = both }";
    for (name, text) in [("one", "return 1"), ("two", "return 2")] {
        plugins::write(
            temp.path(),
            &format!("repository/{name}"),
            name,
            Some(handler),
            Some(SCHEMA),
        );
        let lua = temp.path().join("repository").join(name).join("resty");
        std::fs::create_dir_all(&lua).unwrap();
        std::fs::write(lua.join("both.lua"), text).unwrap();
    }

    let output = lint(&temp.path().join("repository"), &["-o", "json"]);
    assert_eq!(output.code, 0, "{output:?}");
    for (index, other) in [(0, "two"), (1, "one")] {
        let findings = json(&output)[index]["findings"].as_array().unwrap().clone();
        let clash = findings
            .iter()
            .find(|f| f["rule"] == "MODULE_CLASH")
            .unwrap();
        assert!(
            clash["message"]
                .as_str()
                .unwrap()
                .contains(&format!("conflicts with {other}")),
            "{clash}"
        );
    }

    // Equal copies do not conflict.
    std::fs::write(
        temp.path().join("repository/two/resty/both.lua"),
        "return 1",
    )
    .unwrap();
    assert!(
        !lint(&temp.path().join("repository"), &[])
            .stdout
            .contains("MODULE_CLASH")
    );
}
