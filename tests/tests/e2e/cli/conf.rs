//! `kctl conf`, which edits the plugin list of a kong.conf offline: its edits, and the files and
//! values that it rejects without a change.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::exit_code;

fn kctl_conf(args: &[&str], conf: &Path) -> KctlOutput {
    let conf = ["--conf", conf.to_str().unwrap()];
    Command::new(kctl_binary())
        .arg("conf")
        .args(args)
        .args(conf)
        .output()
        .unwrap()
        .into()
}

#[derive(Debug, PartialEq)]
struct FileState {
    mode: u32,
    /// `None` for special files and very large ones.
    content: Option<Vec<u8>>,
}

fn snapshot_dir(dir: &Path) -> BTreeMap<PathBuf, FileState> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let metadata = fs::symlink_metadata(&path).unwrap();
        let is_small_file = metadata.is_file() && metadata.len() < 1 << 20;
        let file = FileState {
            mode: metadata.permissions().mode(),
            content: is_small_file.then(|| fs::read(&path).unwrap()),
        };
        files.insert(path, file);
    }
    files
}

#[test]
fn add_and_remove_change_only_the_plugin_list() {
    struct Case<'a> {
        /// The name of the file.
        name: &'a str,
        /// The version of Kong, which decides the file's format.
        version: &'a str,
        text: &'a str,
        /// The text after adding `hello`.
        expected: &'a str,
    }

    let cases = [
        Case {
            name: "kong.conf",
            version: "3.9.1",
            text: "plugins = bundled # these\n",
            expected: "plugins = bundled,hello # these\n",
        },
        Case {
            name: "kong.conf",
            version: "2.8",
            text: "a = 1\r\nplugins=bundled",
            expected: "a = 1\r\nplugins=bundled,hello",
        },
        Case {
            name: "kong.conf",
            version: "0.14.1",
            text: "plugins = bundled\ncustom_plugins = a\n",
            expected: "plugins = bundled,hello\ncustom_plugins = a\n",
        },
        Case {
            name: "kong.conf",
            version: "0.13.1",
            text: "custom_plugins = a\n",
            expected: "custom_plugins = a,hello\n",
        },
        Case {
            name: "kong.yml",
            version: "Kong version: 0.8.3",
            text: "custom_plugins:\n  - a\n",
            expected: "custom_plugins:\n  - a\n  - hello\n",
        },
        Case {
            name: "kong.yml",
            version: "0.5.4",
            text: "plugins_available: [ssl, jwt]\n",
            expected: "plugins_available: [ssl, jwt, hello]\n",
        },
    ];
    for Case {
        name,
        version,
        text,
        expected,
    } in cases
    {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join(name);
        fs::write(&conf, text).unwrap();
        fs::set_permissions(&conf, fs::Permissions::from_mode(0o640)).unwrap();
        let before = snapshot_dir(dir.path());
        let output = kctl_conf(&["add", "hello", "--kong", version, "--dry-run"], &conf);
        assert_eq!(output.code, 0, "{version}: {output:?}");
        assert!(output.stdout.contains("hello"), "{version}: {output:?}");
        assert_eq!(snapshot_dir(dir.path()), before, "{version}");

        let output = kctl_conf(&["add", "hello", "--kong", version], &conf);
        assert_eq!(output.code, 0, "{version}: {output:?}");
        assert_eq!(
            fs::read_to_string(&conf).unwrap().as_str(),
            expected,
            "{version}: {output:?}"
        );
        assert_eq!(
            fs::metadata(&conf).unwrap().permissions().mode() & 0o777,
            0o640,
            "{version}"
        );

        let report = kctl_conf(&["get", "--kong", version, "-o", "json"], &conf);
        let report: serde_json::Value = serde_json::from_str(&report.stdout).unwrap();
        assert!(
            report["plugins"]
                .as_array()
                .unwrap()
                .contains(&"hello".into()),
            "{version}: {report}"
        );

        let output = kctl_conf(&["remove", "hello", "--kong", version], &conf);
        assert_eq!(output.code, 0, "{version}: {output:?}");
        assert_eq!(snapshot_dir(dir.path()), before, "{version}");
    }
}

#[test]
fn editing_a_symbolic_link_changes_its_target() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("real");
    let link = dir.path().join("kong.conf");
    fs::write(&file, "plugins = bundled\n").unwrap();
    symlink(&file, &link).unwrap();
    kctl_conf(&["add", "x"], &link).ok();
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(fs::read_to_string(&file).unwrap(), "plugins = bundled,x\n");
}

#[test]
fn unusual_values_are_edited_correctly_or_rejected() {
    enum Outcome {
        /// The file has this text afterwards.
        Edited(&'static str),
        /// The command fails with this code.
        Rejected(&'static str),
    }

    // The original text, and the outcome of adding `x`.
    for (text, outcome) in [
        (
            "plugins = bundled\r\nb = 1\r\n",
            Outcome::Edited("plugins = bundled,x\r\nb = 1\r\n"),
        ),
        ("plugins = bundled", Outcome::Edited("plugins = bundled,x")),
        (
            "plugins = a\nplugins = bundled\n",
            Outcome::Edited("plugins = a\nplugins = bundled,x\n"),
        ),
        (
            "plugins = bundled#note\n",
            Outcome::Edited("plugins = bundled,x#note\n"),
        ),
        (
            "plugins = bundled,\\\n  a\n",
            Outcome::Edited("plugins = bundled,\\\n  a,x\n"),
        ),
        (
            "b = 1\nplugins = bundled,\\\n",
            Outcome::Edited("b = 1\nplugins = bundled,x # added by kctl\nplugins = bundled,\\\n"),
        ),
        (
            "plugins = \"bundled\"\n",
            Outcome::Rejected("PLUGINS_QUOTED"),
        ),
        (
            "plugins = {vault://env/plugins}\n",
            Outcome::Rejected("UNMANAGED_VALUE"),
        ),
        ("plugins = off\n", Outcome::Rejected("PLUGINS_OFF")),
        ("plugins =\n", Outcome::Rejected("PLUGINS_EMPTY")),
        ("[plugins]\n", Outcome::Rejected("UNMANAGED_VALUE")),
        ("[\n", Outcome::Rejected("CONF_UNPARSABLE")),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join("kong.conf");
        fs::write(&conf, text).unwrap();
        let output = kctl_conf(&["add", "x"], &conf);
        match outcome {
            Outcome::Edited(expected) => {
                assert_eq!(output.code, 0, "{text:?} {output:?}");
                assert_eq!(
                    fs::read_to_string(&conf).unwrap(),
                    expected,
                    "{text:?} {output:?}"
                );
            }
            Outcome::Rejected(code) => {
                assert_eq!(output.code, exit_code::ERROR, "{text:?} {output:?}");
                assert!(output.stderr.contains(code), "{text:?} {output:?}");
                assert_eq!(fs::read_to_string(&conf).unwrap(), text);
            }
        }
    }
}

#[test]
fn unsuitable_files_and_names_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    fs::create_dir(path("directory")).unwrap();
    fs::write(path("empty"), "").unwrap();
    fs::File::create(path("large"))
        .unwrap()
        .set_len(100 << 20)
        .unwrap();
    fs::write(path("read-only"), "plugins = bundled\n").unwrap();
    fs::set_permissions(path("read-only"), fs::Permissions::from_mode(0o444)).unwrap();
    symlink("nowhere", path("dangling")).unwrap();
    fs::write(path("kong.yml"), "custom_plugins:\n  - a\n").unwrap();
    fs::write(path("anchor.yml"), "a: &a [b]\ncustom_plugins: *a\n").unwrap();
    fs::write(path("kong.conf"), "plugins = bundled\n").unwrap();
    assert!(
        Command::new("mkfifo")
            .arg(path("fifo"))
            .status()
            .unwrap()
            .success()
    );

    let before = snapshot_dir(dir.path());
    for (name, add_args, exit_status, code) in [
        ("missing", &["x"][..], exit_code::ERROR, "CONF_MISSING"),
        ("dangling", &["x"], exit_code::ERROR, "CONF_MISSING"),
        ("directory", &["x"], exit_code::ERROR, "CONF_NOT_A_FILE"),
        ("fifo", &["x"], exit_code::ERROR, "CONF_NOT_A_FILE"),
        ("empty", &["x"], exit_code::ERROR, "CONF_EMPTY"),
        ("large", &["x"], exit_code::ERROR, "CONF_TOO_LARGE"),
        ("read-only", &["x"], exit_code::ERROR, "CONF_READ_ONLY"),
        ("kong.yml", &["x"], exit_code::USAGE, "KONG_VERSION_NEEDED"),
        (
            "anchor.yml",
            &["x", "--kong", "0.8.3"],
            exit_code::ERROR,
            "CONF_YAML_UNSAFE",
        ),
        (
            "kong.conf",
            &["x", "--kong", "five"],
            exit_code::USAGE,
            "KONG_VERSION_UNKNOWN",
        ),
        (
            "kong.conf",
            &["x", "--kong", "7.0.0"],
            exit_code::USAGE,
            "KONG_VERSION_UNKNOWN",
        ),
        ("kong.conf", &["../etc"], exit_code::ERROR, "NAME_INVALID"),
        ("kong.conf", &["a,b"], exit_code::ERROR, "NAME_INVALID"),
        ("kong.conf", &["a#b"], exit_code::ERROR, "NAME_INVALID"),
        ("kong.conf", &[""], exit_code::ERROR, "NAME_INVALID"),
        ("kong.conf", &["off"], exit_code::ERROR, "NAME_RESERVED"),
    ] {
        let output = kctl_conf(&[&["add"], add_args].concat(), &path(name));
        assert_eq!(output.code, exit_status, "{name} {add_args:?}: {output:?}");
        assert!(
            output.stderr.contains(code),
            "{name} {add_args:?}: {output:?}"
        );
        assert_eq!(snapshot_dir(dir.path()), before, "{name} {add_args:?}");
    }
}

/// Runs `args` on a file with `text`. Returns the result, and whether the file stayed the same.
fn run_on_text(name: &str, text: &[u8], args: &[&str]) -> (KctlOutput, bool) {
    let dir = tempfile::tempdir().unwrap();
    let conf = dir.path().join(name);
    fs::write(&conf, text).unwrap();
    let output = kctl_conf(args, &conf);
    let is_unchanged = snapshot_dir(dir.path()).len() == 1 && fs::read(&conf).unwrap() == text;
    (output, is_unchanged)
}

#[test]
fn malformed_lists_are_rejected_with_the_corrected_line() {
    for (list, code) in [
        ("\"bundled,my-auth\"", "PLUGINS_QUOTED"),
        ("'bundled','my-auth'", "PLUGINS_QUOTED"),
        ("bundled,\"my-auth\" # ours", "PLUGINS_QUOTED"),
        ("[\"bundled\", \"my-auth\"]", "PLUGINS_QUOTED"),
        ("bundled my-auth", "PLUGINS_MALFORMED"),
        ("{bundled, my-auth}", "PLUGINS_MALFORMED"),
        ("bundled; my-auth;", "PLUGINS_MALFORMED"),
        ("bundled,\u{a0}my-auth", "PLUGINS_MALFORMED"),
        ("bundled,\n  my-auth", "PLUGINS_MALFORMED"),
    ] {
        let text = format!("database = off\nplugins = {list}\nprefix = /x\n");
        for args in [
            ["add", "audit"],
            ["remove", "my-auth"],
            ["remove", "bundled"],
        ] {
            let (output, is_unchanged) = run_on_text("kong.conf", text.as_bytes(), &args);
            assert_eq!(output.code, exit_code::ERROR, "{list} {args:?}: {output:?}");
            assert!(is_unchanged, "{list} {args:?}: {output:?}");
            for part in [code, "line 2", "plugins = bundled,my-auth"] {
                assert!(output.stderr.contains(part), "{list} {args:?}: {output:?}");
            }
        }
        let (get_output, _) = run_on_text("kong.conf", text.as_bytes(), &["get"]);
        assert_eq!(get_output.code, 0, "{list}: {get_output:?}");
        assert!(
            get_output.stderr.contains("plugins = bundled,my-auth"),
            "{list}: {get_output:?}"
        );
    }
}

#[test]
fn files_that_are_no_kong_conf_are_rejected() {
    let nginx = "pid pids/nginx.pid;\nhttp {\n  include 'nginx-kong.conf';\n}\n"
        .as_bytes()
        .to_vec();
    let template = b"> if database == 'off' then\nlua_shared_dict x 1m;\n> end\n".to_vec();
    let utf16_with_bom: Vec<u8> = "\u{feff}plugins = bundled\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();

    for (name, text, code, hint) in [
        (
            "nginx.conf",
            nginx,
            "CONF_IS_NGINX",
            "--conf /etc/kong/kong.conf",
        ),
        (
            "custom.template",
            template,
            "CONF_IS_NGINX",
            "--conf /etc/kong/kong.conf",
        ),
        (
            "kong.conf",
            utf16_with_bom,
            "CONF_UTF16",
            "iconv -f UTF-16 -t UTF-8",
        ),
    ] {
        for args in [&["get"][..], &["add", "audit"], &["remove", "audit"]] {
            let (output, is_unchanged) = run_on_text(name, &text, args);
            assert_eq!(output.code, exit_code::ERROR, "{name} {args:?}: {output:?}");
            assert!(is_unchanged, "{name} {args:?}: {output:?}");
            assert!(output.stdout.is_empty(), "{name} {args:?}: {output:?}");
            assert!(output.stderr.contains(code), "{name} {args:?}: {output:?}");
            assert!(output.stderr.contains(hint), "{name} {args:?}: {output:?}");
        }
    }
}

#[test]
fn lines_that_kong_ignores_are_named() {
    for text in [
        "plugins: bundled,audit\n",
        "plugins:\n  - bundled\n  - audit\n",
        "KONG_PLUGINS=bundled,audit\n",
    ] {
        let (output, is_unchanged) = run_on_text("kong.conf", text.as_bytes(), &["add", "x"]);
        assert_eq!(output.code, exit_code::ERROR, "{text}: {output:?}");
        assert!(is_unchanged, "{text}: {output:?}");
        assert!(output.stderr.contains("line 1"), "{text}: {output:?}");
        assert!(
            output.stderr.contains("plugins = bundled,audit"),
            "{text}: {output:?}"
        );
        let (get_output, _) = run_on_text("kong.conf", text.as_bytes(), &["get"]);
        assert_eq!(get_output.stdout, "bundled\n", "{text}: {get_output:?}");
        assert!(
            get_output.stderr.contains("line 1"),
            "{text}: {get_output:?}"
        );
    }

    // Ignored lines for other settings only cause warnings.
    let text = b"plugins = bundled\nlog_level: debug\npg_host = a\npg_host = b\n";
    let (output, is_unchanged) = run_on_text("kong.conf", text, &["add", "x", "-o", "json"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(!is_unchanged, "{output:?}");
    let report: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
    let warnings = report["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 2, "{report}");
    assert!(output.stderr.contains("line 2"), "{output:?}");
    assert!(output.stderr.contains("lines 3, 4"), "{output:?}");
}

#[test]
fn an_old_plugin_list_needs_the_kong_version() {
    let old_conf = b"custom_plugins = stamp\n";
    for args in [["add", "audit"], ["remove", "stamp"]] {
        let (output, is_unchanged) = run_on_text("kong.conf", old_conf, &args);
        assert_eq!(output.code, exit_code::USAGE, "{output:?}");
        assert!(is_unchanged, "{output:?}");
        for part in ["KONG_VERSION_NEEDED", "--kong", "plugins = bundled,stamp"] {
            assert!(output.stderr.contains(part), "{output:?}");
        }
    }

    let (output, _) = run_on_text("kong.conf", old_conf, &["add", "audit", "--kong", "0.13.1"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
    assert!(
        output.stdout.contains("custom_plugins = stamp,audit"),
        "{output:?}"
    );

    let (output, _) = run_on_text("kong.conf", old_conf, &["add", "audit", "--kong", "3.4"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stderr.contains("plugins = bundled,audit,stamp"),
        "{output:?}"
    );

    // An old key beside the new one does no harm.
    let (output, _) = run_on_text(
        "kong.conf",
        b"plugins = bundled,stamp\ncustom_plugins = stamp\n",
        &["add", "audit"],
    );
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
}

#[test]
fn names_of_kongs_own_plugins_are_edited_too() {
    // The original text, the command, and the text afterwards; `None` if kctl rejects the command.
    for (text, args, expected) in [
        (
            "plugins = key-auth,stamp\n",
            &["add", "acl"][..],
            Some("plugins = key-auth,stamp,acl\n"),
        ),
        (
            "plugins = key-auth,stamp\n",
            &["remove", "key-auth"],
            Some("plugins = stamp\n"),
        ),
        (
            "plugins = key-auth\n",
            &["add", "bundled"],
            Some("plugins = key-auth,bundled\n"),
        ),
        (
            "plugins = bundled,stamp\n",
            &["remove", "bundled"],
            Some("plugins = stamp\n"),
        ),
        (
            "plugins = bundled,acl\n",
            &["remove", "acl"],
            Some("plugins = bundled\n"),
        ),
        (
            "plugins = stamp\n",
            &["add", "acme.quota"],
            Some("plugins = stamp,acme.quota\n"),
        ),
        ("plugins = bundled\n", &["remove", "acl"], None),
        ("database = off\n", &["remove", "bundled"], None),
        // `redirect` exists since Kong 3.9.
        ("plugins = bundled\n", &["remove", "redirect"], None),
        (
            "plugins = bundled\n",
            &["remove", "redirect", "--kong", "3.4"],
            Some("plugins = bundled\n"),
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join("kong.conf");
        fs::write(&conf, text).unwrap();
        let output = kctl_conf(args, &conf);
        let expected_code = match expected {
            Some(_) => exit_code::SUCCESS,
            None => exit_code::ERROR,
        };
        assert_eq!(output.code, expected_code, "{text} {args:?}: {output:?}");
        assert_eq!(
            fs::read_to_string(&conf).unwrap(),
            expected.unwrap_or(text),
            "{args:?}"
        );
    }

    let (output, _) = run_on_text(
        "kong.conf",
        b"plugins = bundled,stamp\n",
        &["remove", "acl"],
    );
    assert!(output.stderr.contains("PLUGIN_IN_BUNDLED"), "{output:?}");
    assert!(output.stderr.contains("plugins = acme,"), "{output:?}");
    let (output, _) = run_on_text("kong.conf", b"plugins = bundled\n", &["add", "a,b"]);
    assert!(
        output.stderr.contains("kctl conf add a b --conf "),
        "{output:?}"
    );
}
