//! Tests that the editor for kong.conf loses no byte, also on the unusual files that Kong accepts.
//!
//! An edit changes the list `plugins`, and puts a numbered *link directory* (`/opt/kctl/gen/N`) at
//! the head of `lua_package_path`. The plugin that the tests add or remove is usually named `x`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::{Dialect, Grammar};
use kctl_conf_editor::kong_conf::servers::ServerSettings;
use kctl_conf_editor::kong_conf::{ConfChange, KongConf, ManagedLuaPath, Style};
use kctl_protocol::codes::Code;
use kctl_protocol::nginx::NginxSetting;
use proptest::prelude::*;

fn managed_path() -> ManagedLuaPath {
    ManagedLuaPath::new(Path::new("/opt/kctl"))
}

fn link_dir(n: u64) -> Option<PathBuf> {
    Some(format!("/opt/kctl/gen/{n}").into())
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|n| (*n).to_owned()).collect()
}

/// A change that lists `names`, and uses the link directory with the number `n`.
fn add(names: &[&str], n: u64) -> ConfChange {
    ConfChange {
        add: set(names),
        link_dir: link_dir(n),
        ..ConfChange::default()
    }
}

/// A change that removes `names` and the link directory.
fn remove(names: &[&str]) -> ConfChange {
    ConfChange {
        remove: set(names),
        ..ConfChange::default()
    }
}

fn edit(text: &str, change: &ConfChange) -> Result<String, Code> {
    let conf = KongConf::parse(text.as_bytes()).map_err(|e| e.code)?;
    let edited = conf.edit(change, &managed_path()).map_err(|e| e.code)?;
    Ok(String::from_utf8(edited).unwrap())
}

fn plugins(text: &str) -> Vec<String> {
    KongConf::parse(text.as_bytes()).unwrap().plugins().unwrap()
}

const LINK_DIR_1_ENTRIES: &str = "/opt/kctl/gen/1/?.lua;/opt/kctl/gen/1/?/init.lua;";

#[test]
fn values_are_read_as_kong_reads_them() {
    let value = |text: &str, key: &str| KongConf::parse(text.as_bytes()).unwrap().get(key);
    for (text, expected) in [
        ("plugins = bundled,a", Some("bundled,a")),
        ("  plugins=bundled , a  # c", Some("bundled , a")),
        ("plugins = a\r\nx = 1\r\n", Some("a")),
        ("# plugins = a\n; plugins = b\n", None),
        ("plugins = a\nplugins = b", Some("b")),
        ("plugins = a\\#b#c", Some("a#b")),
        ("plugins = \"a\"", Some("\"a\"")),
        ("plugins = a,\\\n  b", Some("a,  b")),
        ("plugins = a,\\\n# comment\n\n  b", Some("a,  b")),
        ("plugins = a,\\", None),
        ("[s]\nplugins = a", None),
        ("plugins", None),
        ("pl-ugins = a", None),
        ("plugins =", Some("")),
        ("plugins = # nothing", Some("")),
        ("Plugins = a", None),
    ] {
        assert_eq!(value(text, "plugins").as_deref(), expected, "{text:?}");
    }
    assert_eq!(
        value("lua-package-path = x", "lua_package_path").as_deref(),
        Some("x")
    );
}

#[test]
fn unreadable_and_oversized_files_are_errors() {
    assert_eq!(
        KongConf::parse(b"[\nx = 1").unwrap_err().code,
        Code::CONF_UNPARSABLE
    );
    assert_eq!(
        KongConf::parse(&vec![b'#'; (1 << 20) + 1])
            .unwrap_err()
            .code,
        Code::CONF_TOO_LARGE
    );
}

#[test]
fn names_are_the_ones_kong_would_load() {
    for (text, expected) in [
        ("", vec!["bundled"]),
        ("plugins = off", vec![]),
        ("plugins = off,a", vec![]),
        ("plugins = a,off", vec!["a"]),
        ("plugins =", vec![]),
        ("plugins = a,,b", vec!["a", "", "b"]),
        ("plugins = 42", vec!["42"]),
    ] {
        assert_eq!(plugins(text), expected, "{text:?}");
    }
}

#[test]
fn a_list_that_is_not_plain_text_is_an_error() {
    for text in [
        "plugins = {vault://env/plugins}",
        // Kong's reader makes a number, a list and a section of these.
        "plugins = 1e3",
        "plugins = a_blank_b",
        "[plugins]",
    ] {
        let error = KongConf::parse(text.as_bytes())
            .unwrap()
            .plugins()
            .unwrap_err();
        assert_eq!(error.code, Code::UNMANAGED_VALUE, "{text:?}");
    }
}

#[test]
fn existing_lines_are_edited_in_place() {
    for (text, names, expected) in [
        ("plugins = bundled\n", &["x"][..], "plugins = bundled,x\n"),
        (
            "plugins = bundled # mine\n",
            &["x", "y"],
            "plugins = bundled,x,y # mine\n",
        ),
        (
            "plugins = a\nplugins=bundled\r\n",
            &["x"],
            "plugins = a\nplugins=bundled,x\r\n",
        ),
        (
            "plugins = a,\\\n   b\nc = d\n",
            &["x"],
            "plugins = a,\\\n   b,x\nc = d\n",
        ),
        ("plugins = bundled,x", &["x"], "plugins = bundled,x"),
    ] {
        let change = ConfChange {
            add: set(names),
            ..ConfChange::default()
        };
        assert_eq!(edit(text, &change).as_deref(), Ok(expected), "{text:?}");
    }
}

#[test]
fn the_link_dir_goes_before_the_users_lua_path() {
    let text = "lua_package_path = ./?.lua;;  # mine\nplugins = bundled\n";
    let expected =
        format!("lua_package_path = {LINK_DIR_1_ENTRIES}./?.lua;;  # mine\nplugins = bundled,x\n");
    assert_eq!(edit(text, &add(&["x"], 1)), Ok(expected.clone()));
    let second = edit(&expected, &add(&["x"], 2)).unwrap();
    assert_eq!(second, expected.replace("gen/1", "gen/2"));
    assert_eq!(edit(&second, &remove(&["x"])), Ok(text.to_owned()));
}

#[test]
fn names_are_removed_with_their_comma() {
    for (text, expected) in [
        ("plugins = bundled,x\n", "plugins = bundled\n"),
        ("plugins = x,bundled\n", "plugins = bundled\n"),
        ("plugins = a , x , b\n", "plugins = a , b\n"),
        ("plugins = a,x,x,b,x\n", "plugins = a,b\n"),
        (
            "plugins = bundled,\\\n  x,\\\n  a\n",
            "plugins = bundled,\\\n  a\n",
        ),
        (
            "plugins = bundled,\\\n  a,\\\n  x\nnext = 1\n",
            "plugins = bundled,\\\n  a\nnext = 1\n",
        ),
        ("plugins = bundled\n", "plugins = bundled\n"),
        ("plugins = xx,bundled\n", "plugins = xx,bundled\n"),
        // A list that Kong misreads stays if it does not contain the name.
        ("plugins = \"bundled\"\n", "plugins = \"bundled\"\n"),
        ("plugins = off,x\n", "plugins = off\n"),
        ("nothing = here\n", "nothing = here\n"),
    ] {
        assert_eq!(
            edit(text, &remove(&["x"])).as_deref(),
            Ok(expected),
            "{text:?}"
        );
    }
}

#[test]
fn unsafe_edits_are_errors() {
    for (text, change, code) in [
        ("plugins = off\n", add(&["x"], 1), Code::PLUGINS_OFF),
        ("plugins = x,off,a\n", remove(&["x"]), Code::PLUGINS_OFF),
        ("plugins =\n", add(&["x"], 1), Code::PLUGINS_EMPTY),
        (
            "plugins = x\n",
            remove(&["x"]),
            Code::PLUGINS_WOULD_BE_EMPTY,
        ),
        (
            "plugins = \"bundled\"\n",
            add(&["x"], 1),
            Code::PLUGINS_QUOTED,
        ),
        (
            "plugins = \"bundled,x\"\n",
            remove(&["x"]),
            Code::PLUGINS_QUOTED,
        ),
        (
            "plugins = bundled,'x'\n",
            remove(&["x"]),
            Code::PLUGINS_QUOTED,
        ),
        (
            "plugins = bundled x\n",
            remove(&["x"]),
            Code::PLUGINS_MALFORMED,
        ),
        (
            "plugins = [bundled]\n",
            add(&["x"], 1),
            Code::PLUGINS_MALFORMED,
        ),
        (
            "plugins = bundled\n",
            remove(&["bundled"]),
            Code::PLUGINS_WOULD_BE_EMPTY,
        ),
        (
            "database = off\n",
            remove(&["bundled"]),
            Code::PLUGINS_WOULD_BE_EMPTY,
        ),
        (
            "plugins = {vault://env/p}\n",
            add(&["x"], 1),
            Code::UNMANAGED_VALUE,
        ),
        (
            "lua_package_path = {vault://env/p}\n",
            add(&["x"], 1),
            Code::UNMANAGED_VALUE,
        ),
        (
            "plugins = bundled\n",
            ConfChange {
                link_dir: Some("/opt/other/1".into()),
                ..add(&["x"], 1)
            },
            Code::LUA_DIR_UNUSABLE,
        ),
    ] {
        assert_eq!(edit(text, &change), Err(code), "{text:?}");
    }
}

#[test]
fn added_lines_are_deleted_again() {
    for text in [
        "# only a comment\n",
        "database = off",
        "database = off\n",
        "database = off\r\nprefix = /x\r\n",
        "a = b\n[section]\nplugins = c\n",
        "a = b\ndangling = c,\\\n",
        "a = b\\",
        "\n\n",
        "",
    ] {
        let with_x = edit(text, &add(&["x"], 1)).unwrap();
        assert_eq!(plugins(&with_x), ["bundled", "x"], "{text:?}");
        assert_eq!(
            edit(&with_x, &remove(&["x"])).as_deref(),
            Ok(text),
            "{with_x:?}"
        );

        // The lines also go if another name is the last one to leave.
        let two = edit(&with_x, &add(&["y"], 2)).unwrap();
        let one = edit(
            &two,
            &ConfChange {
                remove: set(&["x"]),
                ..add(&["y"], 3)
            },
        )
        .unwrap();
        assert_eq!(edit(&one, &remove(&["y"])).as_deref(), Ok(text), "{one:?}");
    }
}

#[test]
fn a_users_line_with_kongs_default_stays() {
    let text = "plugins = bundled\nlua_package_path = ./?.lua;./?/init.lua;\n";
    assert_eq!(
        edit(&edit(text, &add(&["x"], 1)).unwrap(), &remove(&["x"])).as_deref(),
        Ok(text)
    );
}

fn style(version: &str) -> Style {
    match Dialect::grammar_of(version).unwrap() {
        Grammar::Conf(style) => style,
        Grammar::Yml(_) => panic!("{version} reads YAML"),
    }
}

/// As [`edit`], for the Kong with this version.
fn edit_as(version: &str, text: &str, change: &ConfChange) -> Result<String, Code> {
    let conf = KongConf::parse_as(text.as_bytes(), style(version)).map_err(|e| e.code)?;
    let edited = conf.edit(change, &managed_path()).map_err(|e| e.code)?;
    Ok(String::from_utf8(edited).unwrap())
}

#[test]
fn custom_plugins_are_added_to_those_that_come_with_kong() {
    for (text, expected) in [
        ("custom_plugins = a\n", "custom_plugins = a,x\n"),
        (
            "custom_plugins = a, b # mine\n",
            "custom_plugins = a, b,x # mine\n",
        ),
        ("custom_plugins =\n", "custom_plugins = x\n"),
        ("custom_plugins = \n", "custom_plugins = x \n"),
        ("custom_plugins=a\r\n", "custom_plugins=a,x\r\n"),
        (
            "plugins = bundled\n",
            "plugins = bundled\ncustom_plugins = x # added by kctl\n",
        ),
    ] {
        let change = ConfChange {
            add: set(&["x"]),
            ..ConfChange::default()
        };
        assert_eq!(
            edit_as("0.13.1", text, &change).as_deref(),
            Ok(expected),
            "{text:?}"
        );
        assert_eq!(
            edit_as("0.13.1", expected, &remove(&["x"])).as_deref(),
            Ok(text),
            "{expected:?}"
        );
    }
    assert_eq!(
        edit_as("0.13.1", "custom_plugins = x\n", &remove(&["x"])).as_deref(),
        Ok("custom_plugins =\n")
    );
    let names = KongConf::parse_as(b"custom_plugins = a,b", style("0.9.9"))
        .unwrap()
        .plugins()
        .unwrap();
    assert_eq!(names, ["bundled", "a", "b"]);
}

#[test]
fn in_0_14_names_are_removed_from_both_directives() {
    let text = "plugins = bundled,x # all\ncustom_plugins = x, y\n";
    assert_eq!(
        edit_as("0.14.1", text, &remove(&["x"])).as_deref(),
        Ok("plugins = bundled # all\ncustom_plugins = y\n")
    );
    let add = ConfChange {
        add: set(&["y", "z"]),
        ..ConfChange::default()
    };
    assert_eq!(
        edit_as("0.15.0", text, &add).as_deref(),
        Ok("plugins = bundled,x,z # all\ncustom_plugins = x, y\n")
    );
    // Since 1.0, Kong ignores the second one.
    assert_eq!(
        edit_as("1.0.0", text, &remove(&["x"])).as_deref(),
        Ok("plugins = bundled # all\ncustom_plugins = x, y\n")
    );
}

#[test]
fn comments_begin_where_each_version_of_kong_sees_them() {
    let names = |version: &str, text: &str| {
        KongConf::parse_as(text.as_bytes(), style(version))
            .unwrap()
            .plugins()
            .map_err(|e| e.code)
    };
    let names_ok = |list: &[&str]| Ok(list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>());
    for (version, text, expected) in [
        ("3.2.0", "plugins = a#b", names_ok(&["a"])),
        ("3.2.0", "plugins = # c", names_ok(&[])),
        ("3.1.1", "plugins = a # b", names_ok(&["a"])),
        ("3.1.1", "plugins = a#b", Err(Code::UNMANAGED_VALUE)),
        ("2.8.5", "plugins = # c", Err(Code::UNMANAGED_VALUE)),
        ("2.8.5", "plugins = a\\#b", names_ok(&["a#b"])),
        (
            "0.10.0",
            "custom_plugins = a#b",
            names_ok(&["bundled", "a"]),
        ),
        ("0.10.0", "custom_plugins = # c", names_ok(&["bundled"])),
        (
            "0.10.0",
            "custom_plugins = a\\#b",
            Err(Code::UNMANAGED_VALUE),
        ),
        (
            "0.9.0",
            "custom_plugins = a # c",
            names_ok(&["bundled", "a"]),
        ),
        (
            "0.9.0",
            "custom_plugins = a,b # c",
            Err(Code::UNMANAGED_VALUE),
        ),
    ] {
        assert_eq!(names(version, text), expected, "{version} {text:?}");
    }
}

#[test]
fn an_edit_that_makes_an_old_kong_misread_a_comment_is_an_error() {
    let add = ConfChange {
        add: set(&["x"]),
        ..ConfChange::default()
    };
    // This Kong would read the comment as a part of the list `a,x`.
    assert_eq!(
        edit_as("0.9.0", "custom_plugins = a # c\n", &add),
        Err(Code::CONF_EDIT_UNSAFE)
    );
    // This Kong would read the comment as the value of the emptied list.
    assert_eq!(
        edit_as("0.13.1", "custom_plugins = x # c\n", &remove(&["x"])),
        Err(Code::CONF_EDIT_UNSAFE)
    );
}

#[test]
fn a_new_line_stands_below_the_comment_that_documents_it() {
    let add = ConfChange {
        add: set(&["x"]),
        ..ConfChange::default()
    };
    for (text, expected) in [
        (
            "#plugins = bundled  # which\n      # ones\n\nb = 1\n",
            "#plugins = bundled  # which\n      # ones\nplugins = bundled,x # added by kctl\n\n\
             b = 1\n",
        ),
        (
            "# plugins=bundled",
            "# plugins=bundled\nplugins = bundled,x # added by kctl",
        ),
        // Not in the middle of a continued line, and not below a section.
        (
            "a = b,\\\n#plugins = bundled\nc\n",
            "a = b,\\\n#plugins = bundled\nc\nplugins = bundled,x # added by kctl\n",
        ),
        (
            "a = 1\n[s]\n#plugins = bundled\n",
            "a = 1\nplugins = bundled,x # added by kctl\n[s]\n#plugins = bundled\n",
        ),
    ] {
        assert_eq!(edit(text, &add).as_deref(), Ok(expected), "{text:?}");
        assert_eq!(
            edit(expected, &remove(&["x"])).as_deref(),
            Ok(text),
            "{expected:?}"
        );
    }
}

/// A line of a kong.conf, with odd separators, continuations and comments.
fn any_line() -> impl Strategy<Value = String> {
    let names = prop::collection::vec(
        prop::sample::select(vec!["bundled", "a", "b-c", "D_1", "off", ""]),
        0..4,
    );
    let list = (
        names,
        prop::sample::select(vec![",", " , ", ",\\\n  ", ",\\\n# note\n "]),
    )
        .prop_map(|(names, separator)| names.join(separator));
    let path = prop::sample::select(vec![
        "./?.lua;;",
        "/x/\\#y/?.lua;/z/?.lua",
        "",
        "./?.lua;/opt/kctl/lua/?.lua;;",
        "a\\\n;b",
    ]);
    let end = prop::sample::select(vec!["", " ", "\t# note", "#x", "\\", "\r"]);
    prop_oneof![
        (list.clone(), end.clone())
            .prop_map(|(value, ending)| format!("plugins = {value}{ending}")),
        (list, end.clone()).prop_map(|(value, ending)| format!("custom_plugins = {value}{ending}")),
        Just("#plugins = bundled # these".to_owned()),
        Just("#custom_plugins =    # these".to_owned()),
        Just("    # and more".to_owned()),
        (path, end.clone()).prop_map(|(value, ending)| format!("lua_package_path={value}{ending}")),
        ("[a-z_]{1,6}", "[ -~]{0,12}", end)
            .prop_map(|(key, value, ending)| format!("{key} = {value}{ending}")),
        "[ -~]{0,20}",
        Just("# comment = 1".to_owned()),
        Just(String::new()),
        Just("[section]".to_owned()),
    ]
}

fn any_file() -> impl Strategy<Value = String> {
    let ends = prop::sample::select(vec!["\n", "\r\n"]);
    (prop::collection::vec(any_line(), 0..8), ends, any::<bool>()).prop_map(
        |(lines, end, has_final_break)| {
            let mut text = lines.join(end);
            if has_final_break {
                text.push_str(end);
            }
            text
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, ..ProptestConfig::default() })]

    #[test]
    fn parsing_and_editing_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(conf) = KongConf::parse(&bytes) {
            let _ = conf.edit(&add(&["x"], 1), &managed_path());
        }
    }

    #[test]
    fn edits_change_only_the_listed_names_and_the_link_dir(
        text in any_file(),
        version in prop::sample::select(vec![
            "0.9.0", "0.10.0", "0.13.1", "0.14.1", "1.5.1", "3.0.0", "3.9.1",
        ]),
    ) {
        // Files that Kong cannot read, or that the editor refuses, are not of interest here.
        let Ok(conf) = KongConf::parse_as(text.as_bytes(), style(version)) else { return Ok(()) };
        let Ok(edited) = conf.edit(&add(&["x"], 1), &managed_path()) else { return Ok(()) };

        let after = KongConf::parse_as(&edited, style(version)).unwrap();
        let mut expected: BTreeSet<String> = conf.plugins().unwrap().into_iter().collect();
        expected.insert("x".into());
        prop_assert_eq!(after.plugins().unwrap().into_iter().collect::<BTreeSet<_>>(), expected);
        prop_assert_eq!(after.link_dir(&managed_path()), link_dir(1));
        let users_path = conf.users_lua_path(&managed_path());
        prop_assert_eq!(after.users_lua_path(&managed_path()), users_path);
        let others = |conf: &KongConf| {
            let mut map = conf.to_map();
            for key in ["plugins", "custom_plugins", "lua_package_path"] {
                map.remove(key);
            }
            map
        };
        prop_assert_eq!(others(&after), others(&conf));

        // The same edit again changes nothing.
        prop_assert_eq!(&after.edit(&add(&["x"], 1), &managed_path()).unwrap(), &edited);

        // Another link directory changes only its number.
        let next = after.edit(&add(&["x"], 2), &managed_path()).unwrap();
        let edited = String::from_utf8(edited).unwrap();
        let renamed = edited.replace("/opt/kctl/gen/1/", "/opt/kctl/gen/2/");
        prop_assert_eq!(String::from_utf8(next).unwrap(), renamed);

        // Removing the name restores the file, unless the file listed it before.
        if !conf.plugins().unwrap().contains(&"x".to_owned()) {
            let back = after.edit(&remove(&["x"]), &managed_path()).unwrap();
            prop_assert_eq!(String::from_utf8(back).unwrap(), text);
        }
    }

    #[test]
    fn bytes_outside_the_two_values_stay(
        before in "[a-z]{0,5} = [a-z #]{0,9}\n",
        after in "(# [a-z]{0,9}\n|z[a-z]{0,4} = [a-z]{0,5}\r\n){0,3}",
    ) {
        let text = format!("{before}plugins = bundled # end\n{after}");
        let change = ConfChange { add: set(&["x"]), ..ConfChange::default() };
        let edited = edit(&text, &change).unwrap();
        prop_assert_eq!(edited, format!("{before}plugins = bundled,x # end\n{after}"));
    }
}

/// A change that asks for exactly these nginx settings.
fn nginx(settings: &[&str]) -> ConfChange {
    let settings = settings
        .iter()
        .map(|s| NginxSetting::parse(s).unwrap())
        .collect();
    ConfChange {
        nginx: Some(settings),
        ..ConfChange::default()
    }
}

const DICT_A: &str = "nginx_http_lua_shared_dict=a 1m";
const DICT_B: &str = "nginx_http_lua_shared_dict=b 2m";

#[test]
fn nginx_settings_are_in_lines_of_our_own_and_can_be_removed() {
    for (text, wanted, expected) in [
        (
            "",
            &[DICT_A][..],
            "nginx_http_lua_shared_dict = a 1m # added by kctl\n",
        ),
        (
            "x = 1\n",
            &[DICT_A, DICT_B],
            "x = 1\nnginx_http_lua_shared_dict = a 1m; lua_shared_dict b 2m # added by kctl\n",
        ),
        // A setting that the user's line already has is not repeated, whatever its spacing.
        (
            "nginx_http_lua_shared_dict = a  1m;\n",
            &[DICT_A],
            "nginx_http_lua_shared_dict = a  1m;\n",
        ),
        (
            "nginx_http_lua_shared_dict = mine 1m # why\nx = 1\n",
            &[DICT_A],
            "nginx_http_lua_shared_dict = mine 1m # why\nnginx_http_lua_shared_dict = mine 1m; \
             lua_shared_dict a 1m # added by kctl\nx = 1\n",
        ),
        (
            "nginx_http_lua_shared_dict = mine 1m; lua_shared_dict a 1m",
            &[DICT_A, DICT_B],
            "nginx_http_lua_shared_dict = mine 1m; lua_shared_dict a 1m\n\
             nginx_http_lua_shared_dict = mine 1m; lua_shared_dict a 1m; \
             lua_shared_dict b 2m # added by kctl",
        ),
    ] {
        let edited = edit(text, &nginx(wanted)).unwrap();
        assert_eq!(edited, expected, "{text}");

        // Neither the same change nor one without nginx settings alters the result.
        assert_eq!(edit(&edited, &nginx(wanted)).unwrap(), edited, "again");
        assert_eq!(
            edit(&edited, &ConfChange::default()).unwrap(),
            edited,
            "not asked"
        );

        let conf = KongConf::parse(edited.as_bytes()).unwrap();
        assert!(
            wanted
                .iter()
                .all(|s| conf.nginx().contains(&NginxSetting::parse(s).unwrap())),
            "{edited}"
        );

        // Removing settings gives the same text as never adding them.
        assert_eq!(edit(&edited, &nginx(&[])).unwrap(), text, "taken away");
        if wanted.len() > 1 {
            let one = edit(&edited, &nginx(&wanted[..1])).unwrap();
            assert_eq!(
                one,
                edit(text, &nginx(&wanted[..1])).unwrap(),
                "one of two goes"
            );
        }
    }
}

#[test]
fn our_line_is_rewritten_after_the_user_edits_theirs() {
    let text = edit("nginx_http_lua_shared_dict = mine 1m\n", &nginx(&[DICT_A])).unwrap();
    let text = text.replacen("mine 1m", "mine 5m", 1);
    let dict_a = NginxSetting::parse(DICT_A).unwrap();
    assert!(
        !KongConf::parse(text.as_bytes())
            .unwrap()
            .nginx()
            .contains(&dict_a),
        "it has to be written anew"
    );
    let rewritten = edit(&text, &nginx(&[DICT_A])).unwrap();
    assert!(
        rewritten.ends_with(
            "nginx_http_lua_shared_dict = mine 5m; lua_shared_dict a 1m # added by kctl\n"
        ),
        "{rewritten}"
    );
}

#[test]
fn conflicting_and_unreadable_nginx_settings_are_errors() {
    for (text, wanted, code) in [
        (
            "nginx_http_lua_shared_dict = a 2m\n",
            &[DICT_A][..],
            Code::NGINX_CONFLICT,
        ),
        (
            "nginx_http_etag = off; lua_shared_dict a 2m\n",
            &[DICT_A],
            Code::NGINX_CONFLICT,
        ),
        (
            "nginx_http_client_body_timeout = 5s\n",
            &["nginx_http_client_body_timeout=9s"],
            Code::NGINX_CONFLICT,
        ),
        (
            "",
            &[DICT_A, "nginx_http_lua_shared_dict=a 9m"],
            Code::NGINX_CONFLICT,
        ),
        (
            "nginx_http_lua_shared_dict = {vault://env/x}\n",
            &[DICT_A],
            Code::UNMANAGED_VALUE,
        ),
        (
            "nginx_http_lua_shared_dict = NONE\n",
            &[DICT_A],
            Code::UNMANAGED_VALUE,
        ),
    ] {
        assert_eq!(edit(text, &nginx(wanted)), Err(code), "{text}");
    }
}

/// Lists these plugins with a server each, in link directory `n`.
fn with_servers(plugins: &[&str], n: u64) -> ConfChange {
    let settings = |plugin: &&str| {
        // Only every second change has a start command, so that its line comes and goes.
        let start = n.is_multiple_of(2).then(|| "sleep 1".to_owned());
        (
            plugin.to_string(),
            ServerSettings {
                socket: format!("/s#{n}/{plugin}.socket"),
                query: "q".into(),
                start,
            },
        )
    };
    ConfChange {
        servers: Some(plugins.iter().map(settings).collect()),
        ..add(plugins, n)
    }
}

/// Drops all of kctl's servers, and takes the plugins `removed` off the list.
fn without_servers(removed: &[&str]) -> ConfChange {
    ConfChange {
        servers: Some(Default::default()),
        ..remove(removed)
    }
}

#[test]
fn adding_and_removing_servers_restores_the_file() {
    for text in [
        "a = 1\n",
        "a = 1",
        "plugins = bundled\r\n#pluginserver_names =\r\nb = 2\r\n",
        "pluginserver_names =\n",
        "pluginserver_names = py , js # mine\npluginserver_py_socket = /p.sock\n",
        "pluginserver_names = py",
    ] {
        let mut current = text.to_owned();
        for (plugins, n) in [
            (&["my-auth"][..], 1),
            (&["my-auth", "b"], 2),
            (&["my-auth", "b"], 3),
        ] {
            let change = with_servers(plugins, n);
            current = edit(&current, &change).unwrap();
            assert_eq!(edit(&current, &change).unwrap(), current);
            let read = KongConf::parse(current.as_bytes()).unwrap().own_servers();
            assert!(
                read.values().eq(change.servers.unwrap().values()),
                "{current}"
            );
        }
        assert_eq!(
            edit(&current, &without_servers(&["my-auth", "b"])).unwrap(),
            text
        );
    }
}

#[test]
fn plugins_whose_servers_would_share_a_name_are_an_error() {
    assert_eq!(
        edit("a = 1\n", &with_servers(&["a-b", "a_b"], 1)).unwrap_err(),
        Code::CONF_EDIT_UNSAFE
    );
}

#[test]
fn a_list_of_servers_from_a_vault_is_not_edited() {
    let unknown = "pluginserver_names = {vault://env/names}\n";
    assert_eq!(
        edit(unknown, &with_servers(&["a"], 1)).unwrap_err(),
        Code::UNMANAGED_VALUE
    );
    assert_eq!(edit(unknown, &without_servers(&[])).unwrap(), unknown);
}

#[test]
fn a_replaced_server_returns_after_a_rollback_and_goes_with_its_plugin() {
    // The user's server `go` runs the plugin `x`, as the name of its socket shows.
    let others = "pluginserver_py_socket = /p.sock\n";
    let text = format!(
        "plugins = bundled,x\npluginserver_names = py,go\npluginserver_go_socket = /k/x.socket\n\
         {others}"
    );
    let taken_over = edit(
        &edit(&text, &with_servers(&["x"], 1)).unwrap(),
        &with_servers(&["x"], 2),
    )
    .unwrap();
    assert_eq!(
        KongConf::parse(taken_over.as_bytes()).unwrap().servers(),
        set(&["kctl_x", "py"])
    );

    // A rollback drops only kctl's server; a removal also drops the plugin.
    assert_eq!(edit(&taken_over, &without_servers(&[])).unwrap(), text);
    let removed = edit(&taken_over, &without_servers(&["x"])).unwrap();
    assert_eq!(
        removed,
        format!("plugins = bundled\npluginserver_names = py\n{others}")
    );
}
