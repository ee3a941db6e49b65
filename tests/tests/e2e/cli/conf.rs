//! `kctl conf`: its edits, and the files and values that it rejects without a change.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::{KctlOutput, kctl_binary};

fn kctl(args: &[&str], conf: &Path) -> KctlOutput {
    let conf = ["--conf", conf.to_str().unwrap()];
    Command::new(kctl_binary())
        .arg("conf")
        .args(args)
        .args(conf)
        .output()
        .unwrap()
        .into()
}

/// The files in a directory, with their modes and contents.
fn state(dir: &Path) -> Vec<(String, u32, Option<Vec<u8>>)> {
    let mut found: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| {
            let path = entry.unwrap().path();
            let metadata = fs::symlink_metadata(&path).unwrap();
            let small = metadata.is_file() && metadata.len() < 1 << 20;
            let text = small.then(|| fs::read(&path).unwrap());
            (
                path.display().to_string(),
                metadata.permissions().mode(),
                text,
            )
        })
        .collect();
    found.sort();
    found
}

#[test]
fn add_and_remove_change_only_the_plugin_list() {
    for (name, version, text, with) in [
        (
            "kong.conf",
            "3.9.1",
            "plugins = bundled # these\n",
            "plugins = bundled,hello # these\n",
        ),
        (
            "kong.conf",
            "2.8",
            "a = 1\r\nplugins=bundled",
            "a = 1\r\nplugins=bundled,hello",
        ),
        (
            "kong.conf",
            "0.14.1",
            "plugins = bundled\ncustom_plugins = a\n",
            "plugins = bundled,hello\ncustom_plugins = a\n",
        ),
        (
            "kong.conf",
            "0.13.1",
            "custom_plugins = a\n",
            "custom_plugins = a,hello\n",
        ),
        (
            "kong.yml",
            "Kong version: 0.8.3",
            "custom_plugins:\n  - a\n",
            "custom_plugins:\n  - a\n  - hello\n",
        ),
        (
            "kong.yml",
            "0.5.4",
            "plugins_available: [ssl, jwt]\n",
            "plugins_available: [ssl, jwt, hello]\n",
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join(name);
        fs::write(&conf, text).unwrap();
        fs::set_permissions(&conf, fs::Permissions::from_mode(0o640)).unwrap();
        let before = state(dir.path());
        let dry = kctl(&["add", "hello", "--kong", version, "--dry-run"], &conf);
        assert_eq!(dry.code, 0, "{version}: {dry:?}");
        assert!(dry.out.contains("hello"), "{version}: {dry:?}");
        assert_eq!(state(dir.path()), before, "{version}");

        let ran = kctl(&["add", "hello", "--kong", version], &conf);
        assert_eq!(
            (ran.code, fs::read_to_string(&conf).unwrap().as_str()),
            (0, with),
            "{version}: {ran:?}"
        );
        assert_eq!(
            fs::metadata(&conf).unwrap().permissions().mode() & 0o777,
            0o640,
            "{version}"
        );
        let got = kctl(&["get", "--kong", version, "-o", "json"], &conf);
        let got: serde_json::Value = serde_json::from_str(&got.out).unwrap();
        assert!(
            got["plugins"].as_array().unwrap().contains(&"hello".into()),
            "{version}: {got}"
        );

        let ran = kctl(&["remove", "hello", "--kong", version], &conf);
        assert_eq!(ran.code, 0, "{version}: {ran:?}");
        assert_eq!(state(dir.path()), before, "{version}");
    }
}

#[test]
fn editing_a_symbolic_link_changes_its_target() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("real");
    let link = dir.path().join("kong.conf");
    fs::write(&file, "plugins = bundled\n").unwrap();
    symlink(&file, &link).unwrap();
    assert_eq!(kctl(&["add", "x"], &link).code, 0);
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(fs::read_to_string(&file).unwrap(), "plugins = bundled,x\n");
}

#[test]
fn unusual_values_are_edited_correctly_or_rejected() {
    for (text, code, expected) in [
        (
            "plugins = bundled\r\nb = 1\r\n",
            None,
            "plugins = bundled,x\r\nb = 1\r\n",
        ),
        ("plugins = bundled", None, "plugins = bundled,x"),
        (
            "plugins = a\nplugins = bundled\n",
            None,
            "plugins = a\nplugins = bundled,x\n",
        ),
        (
            "plugins = bundled#note\n",
            None,
            "plugins = bundled,x#note\n",
        ),
        (
            "plugins = bundled,\\\n  a\n",
            None,
            "plugins = bundled,\\\n  a,x\n",
        ),
        (
            "b = 1\nplugins = bundled,\\\n",
            None,
            "b = 1\nplugins = bundled,x # added by kctl\nplugins = bundled,\\\n",
        ),
        ("plugins = \"bundled\"\n", Some("PLUGINS_QUOTED"), ""),
        (
            "plugins = {vault://env/plugins}\n",
            Some("UNMANAGED_VALUE"),
            "",
        ),
        ("plugins = off\n", Some("PLUGINS_OFF"), ""),
        ("plugins =\n", Some("PLUGINS_EMPTY"), ""),
        ("[plugins]\n", Some("UNMANAGED_VALUE"), ""),
        ("[\n", Some("CONF_UNPARSABLE"), ""),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join("kong.conf");
        fs::write(&conf, text).unwrap();
        let ran = kctl(&["add", "x"], &conf);
        match code {
            None => assert_eq!(
                (ran.code, fs::read_to_string(&conf).unwrap().as_str()),
                (0, expected),
                "{text:?} {ran:?}"
            ),
            Some(code) => {
                assert_eq!(ran.code, 1, "{text:?} {ran:?}");
                assert!(ran.err.contains(code), "{text:?} {ran:?}");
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
    let before = state(dir.path());
    for (name, more, exit, code) in [
        ("missing", &["x"][..], 1, "CONF_MISSING"),
        ("dangling", &["x"], 1, "CONF_MISSING"),
        ("directory", &["x"], 1, "CONF_NOT_A_FILE"),
        ("fifo", &["x"], 1, "CONF_NOT_A_FILE"),
        ("empty", &["x"], 1, "CONF_EMPTY"),
        ("large", &["x"], 1, "CONF_TOO_LARGE"),
        ("read-only", &["x"], 1, "CONF_READ_ONLY"),
        ("kong.yml", &["x"], 64, "KONG_VERSION_NEEDED"),
        (
            "anchor.yml",
            &["x", "--kong", "0.8.3"],
            1,
            "CONF_YAML_UNSAFE",
        ),
        (
            "kong.conf",
            &["x", "--kong", "five"],
            64,
            "KONG_VERSION_UNKNOWN",
        ),
        (
            "kong.conf",
            &["x", "--kong", "7.0.0"],
            64,
            "KONG_VERSION_UNKNOWN",
        ),
        ("kong.conf", &["../etc"], 1, "NAME_INVALID"),
        ("kong.conf", &["a,b"], 1, "NAME_INVALID"),
        ("kong.conf", &["a#b"], 1, "NAME_INVALID"),
        ("kong.conf", &[""], 1, "NAME_INVALID"),
        ("kong.conf", &["off"], 1, "NAME_RESERVED"),
    ] {
        let ran = kctl(&[&["add"], more].concat(), &path(name));
        assert_eq!(ran.code, exit, "{name} {more:?}: {ran:?}");
        assert!(ran.err.contains(code), "{name} {more:?}: {ran:?}");
        assert_eq!(state(dir.path()), before, "{name} {more:?}");
    }
}

/// Runs `args` on a file with `text`. Returns the result, and whether the file stayed the same.
fn on(name: &str, text: &[u8], args: &[&str]) -> (KctlOutput, bool) {
    let dir = tempfile::tempdir().unwrap();
    let conf = dir.path().join(name);
    fs::write(&conf, text).unwrap();
    let ran = kctl(args, &conf);
    let same = state(dir.path()).len() == 1 && fs::read(&conf).unwrap() == text;
    (ran, same)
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
            let (ran, same) = on("kong.conf", text.as_bytes(), &args);
            assert!(ran.code == 1, "{list} {args:?}: {ran:?}");
            assert!(same, "{list} {args:?}: {ran:?}");
            for part in [code, "line 2", "plugins = bundled,my-auth"] {
                assert!(ran.err.contains(part), "{list} {args:?}: {ran:?}");
            }
        }
        let (got, _) = on("kong.conf", text.as_bytes(), &["get"]);
        assert!(got.code == 0, "{list}: {got:?}");
        assert!(
            got.err.contains("plugins = bundled,my-auth"),
            "{list}: {got:?}"
        );
    }
}

#[test]
fn files_that_are_no_kong_conf_are_rejected() {
    let nginx = "pid pids/nginx.pid;\nhttp {\n  include 'nginx-kong.conf';\n}\n"
        .as_bytes()
        .to_vec();
    let template = b"> if database == 'off' then\nlua_shared_dict x 1m;\n> end\n".to_vec();
    let wide: Vec<u8> = "plugins = bundled\r\n"
        .encode_utf16()
        .flat_map(u16::to_be_bytes)
        .collect();
    let marked: Vec<u8> = "\u{feff}plugins = bundled\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for (name, text, code, next) in [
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
            wide,
            "CONF_UTF16",
            "iconv -f UTF-16BE -t UTF-8",
        ),
        (
            "kong.conf",
            marked,
            "CONF_UTF16",
            "iconv -f UTF-16 -t UTF-8",
        ),
    ] {
        for args in [&["get"][..], &["add", "audit"], &["remove", "audit"]] {
            let (ran, same) = on(name, &text, args);
            assert!(ran.code == 1, "{name} {args:?}: {ran:?}");
            assert!(same, "{name} {args:?}: {ran:?}");
            assert!(ran.out.is_empty(), "{name} {args:?}: {ran:?}");
            assert!(ran.err.contains(code), "{name} {args:?}: {ran:?}");
            assert!(ran.err.contains(next), "{name} {args:?}: {ran:?}");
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
        let (ran, same) = on("kong.conf", text.as_bytes(), &["add", "x"]);
        assert!(ran.code == 1, "{text}: {ran:?}");
        assert!(same, "{text}: {ran:?}");
        assert!(ran.err.contains("line 1"), "{text}: {ran:?}");
        assert!(
            ran.err.contains("plugins = bundled,audit"),
            "{text}: {ran:?}"
        );
        let (got, _) = on("kong.conf", text.as_bytes(), &["get"]);
        assert!(got.out == "bundled\n", "{text}: {got:?}");
        assert!(got.err.contains("line 1"), "{text}: {got:?}");
    }
    // Ignored lines for other settings only cause warnings.
    let text = b"plugins = bundled\nlog_level: debug\npg_host = a\npg_host = b\n";
    let (ran, same) = on("kong.conf", text, &["add", "x", "-o", "json"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(!same, "{ran:?}");
    let edited: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    let warnings = edited["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 2, "{edited}");
    assert!(ran.err.contains("line 2"), "{ran:?}");
    assert!(ran.err.contains("lines 3, 4"), "{ran:?}");
}

#[test]
fn an_old_plugin_list_needs_the_kong_version() {
    let old = b"custom_plugins = stamp\n";
    for args in [["add", "audit"], ["remove", "stamp"]] {
        let (ran, same) = on("kong.conf", old, &args);
        assert!(ran.code == 64, "{ran:?}");
        assert!(same, "{ran:?}");
        for part in ["KONG_VERSION_NEEDED", "--kong", "plugins = bundled,stamp"] {
            assert!(ran.err.contains(part), "{ran:?}");
        }
    }
    let (ran, _) = on("kong.conf", old, &["add", "audit", "--kong", "0.13.1"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.err.is_empty(), "{ran:?}");
    assert!(ran.out.contains("custom_plugins = stamp,audit"), "{ran:?}");
    let (ran, _) = on("kong.conf", old, &["add", "audit", "--kong", "3.4"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.err.contains("plugins = bundled,audit,stamp"), "{ran:?}");
    // An old key beside the new one does no harm.
    let (ran, _) = on(
        "kong.conf",
        b"plugins = bundled,stamp\ncustom_plugins = stamp\n",
        &["add", "audit"],
    );
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.err.is_empty(), "{ran:?}");
}

#[test]
fn names_of_kongs_own_plugins_are_edited_too() {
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
        let ran = kctl(args, &conf);
        assert_eq!(
            ran.code,
            i32::from(expected.is_none()),
            "{text} {args:?}: {ran:?}"
        );
        assert_eq!(
            fs::read_to_string(&conf).unwrap(),
            expected.unwrap_or(text),
            "{args:?}"
        );
    }
    let (ran, _) = on(
        "kong.conf",
        b"plugins = bundled,stamp\n",
        &["remove", "acl"],
    );
    assert!(ran.err.contains("PLUGIN_IN_BUNDLED"), "{ran:?}");
    assert!(ran.err.contains("plugins = acme,"), "{ran:?}");
    let (ran, _) = on("kong.conf", b"plugins = bundled\n", &["add", "a,b"]);
    assert!(ran.err.contains("kctl conf add a b --conf "), "{ran:?}");
}
