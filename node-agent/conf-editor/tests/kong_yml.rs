//! Tests the editor for the kong.yml of Kong before 0.9: it changes only what it should, or returns
//! an error.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::YmlKey;
use kctl_conf_editor::kong_conf::{ConfChange, ManagedLuaPath};
use kctl_conf_editor::kong_yml::KongYml;
use kctl_protocol::codes::Code;
use proptest::prelude::*;

const CUSTOM: YmlKey = YmlKey::CustomPlugins;
const MARK: &str = "# added by kctl";

fn managed_path() -> ManagedLuaPath {
    ManagedLuaPath::new(Path::new("/opt/kctl"))
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|n| (*n).to_owned()).collect()
}

fn edit(text: &str, add: &[&str], remove: &[&str]) -> Result<String, Code> {
    let change = ConfChange {
        add: set(add),
        remove: set(remove),
        ..ConfChange::default()
    };
    apply(text, CUSTOM, &change)
}

fn apply(text: &str, key: YmlKey, change: &ConfChange) -> Result<String, Code> {
    let yml = KongYml::parse(text.as_bytes(), key).map_err(|e| e.code)?;
    let edited = yml.edit(change, &managed_path()).map_err(|e| e.code)?;
    Ok(String::from_utf8(edited).unwrap())
}

#[test]
fn names_are_added_to_every_form_of_list() {
    for (text, expected) in [
        (
            "custom_plugins:\n  - a\n",
            "custom_plugins:\n  - a\n  - x\n",
        ),
        (
            "custom_plugins:\n- a\nb: 1\n",
            "custom_plugins:\n- a\n- x\nb: 1\n",
        ),
        (
            "custom_plugins: # mine\n    - a # first\n\n# next\nb: 1\n",
            "custom_plugins: # mine\n    - a # first\n    - x\n\n# next\nb: 1\n",
        ),
        (
            "custom_plugins:\n  - \"a\"\n  - 'b'\n",
            "custom_plugins:\n  - \"a\"\n  - 'b'\n  - x\n",
        ),
        (
            "custom_plugins:\r\n  - a\r\nb: 1\r\n",
            "custom_plugins:\r\n  - a\r\n  - x\r\nb: 1\r\n",
        ),
        ("custom_plugins:\n  - a", "custom_plugins:\n  - a\n  - x"),
        (
            "custom_plugins: [a, \"b\"] # c\n",
            "custom_plugins: [a, \"b\", x] # c\n",
        ),
        ("custom_plugins: []\n", "custom_plugins: [x]\n"),
        ("custom_plugins : [ a ]", "custom_plugins : [ a, x ]"),
        (
            "custom_plugins:\n# - a\nb: 1\n",
            &format!("custom_plugins:\n  - x {MARK}\n# - a\nb: 1\n"),
        ),
        (
            "a: 1\n# custom_plugins:\n  # - hello\n  # - ...\n\nb: 1\n",
            &format!(
                "a: 1\n# custom_plugins:\n  # - hello\n  # - ...\ncustom_plugins: {MARK}\n  - x\n\
                 \nb: 1\n"
            ),
        ),
        ("a: 1\n", &format!("a: 1\ncustom_plugins: {MARK}\n  - x\n")),
        ("", &format!("custom_plugins: {MARK}\n  - x\n")),
        (
            "---\na: |\n  text",
            &format!("---\ncustom_plugins: {MARK}\n  - x\na: |\n  text"),
        ),
        (
            "a: |\n  custom_plugins:\n    - a\ncustom_plugins:\n  - b\n",
            "a: |\n  custom_plugins:\n    - a\ncustom_plugins:\n  - b\n  - x\n",
        ),
    ] {
        assert_eq!(edit(text, &["x"], &[]).as_deref(), Ok(expected), "{text:?}");
        // Removing the name restores the text, and adding it twice changes nothing.
        assert_eq!(
            edit(expected, &[], &["x"]).as_deref(),
            Ok(text),
            "{expected:?}"
        );
        assert_eq!(
            edit(expected, &["x"], &[]).as_deref(),
            Ok(expected),
            "{expected:?}"
        );
    }
}

#[test]
fn names_are_removed_with_their_comment_and_separator() {
    for (text, expected) in [
        (
            "custom_plugins:\n  - a\n  - x # why\n  - b\n",
            "custom_plugins:\n  - a\n  - b\n",
        ),
        ("custom_plugins:\n  - x\n", "custom_plugins: []\n"),
        (
            "custom_plugins: # mine\n  - x\nb: 1\n",
            "custom_plugins: [] # mine\nb: 1\n",
        ),
        ("custom_plugins:\n  - a\n  - x", "custom_plugins:\n  - a"),
        ("custom_plugins: [x]\n", "custom_plugins: []\n"),
        ("custom_plugins: [x, a]\n", "custom_plugins: [a]\n"),
        ("custom_plugins: [a, 'x', b]\n", "custom_plugins: [a, b]\n"),
        ("custom_plugins:\n  - xx\n", "custom_plugins:\n  - xx\n"),
        ("a: x\n", "a: x\n"),
    ] {
        assert_eq!(edit(text, &[], &["x"]).as_deref(), Ok(expected), "{text:?}");
    }
}

#[test]
fn the_only_name_can_be_replaced_in_one_edit() {
    assert_eq!(
        edit("custom_plugins:\n  - x\n", &["z"], &["x"]).as_deref(),
        Ok("custom_plugins:\n  - z\n")
    );
    assert_eq!(
        edit("custom_plugins: [x]\n", &["z"], &["x"]).as_deref(),
        Ok("custom_plugins: [z]\n")
    );
}

#[test]
fn names_that_yaml_may_not_read_as_text_are_quoted() {
    assert_eq!(
        edit("custom_plugins: [a]\n", &["1claw"], &[]).as_deref(),
        Ok("custom_plugins: [a, \"1claw\"]\n")
    );
    assert_eq!(
        edit("custom_plugins:\n- a\n", &["on"], &[]).as_deref(),
        Ok("custom_plugins:\n- a\n- \"on\"\n")
    );
}

#[test]
fn unsupported_notations_are_errors() {
    for (text, code) in [
        ("custom_plugins: hello\n", Code::UNMANAGED_VALUE),
        ("custom_plugins: {a: 1}\n", Code::UNMANAGED_VALUE),
        ("custom_plugins: [1, a]\n", Code::UNMANAGED_VALUE),
        ("custom_plugins: ~\n", Code::CONF_YAML_UNSAFE),
        ("custom_plugins: [a,\n  b]\n", Code::CONF_YAML_UNSAFE),
        ("custom_plugins: [\"a b\"]\n", Code::CONF_YAML_UNSAFE),
        ("custom_plugins:\n  - a\n  -   - b\n", Code::UNMANAGED_VALUE),
        ("custom_plugins:\n  [a]\n", Code::CONF_YAML_UNSAFE),
        ("\"custom_plugins\":\n  - a\n", Code::CONF_YAML_UNSAFE),
        ("{custom_plugins: [a]}\n", Code::CONF_YAML_UNSAFE),
        ("custom_plugins: &list\n  - a\n", Code::CONF_YAML_UNSAFE),
        (
            "a: &list [b]\ncustom_plugins: *list\n",
            Code::CONF_YAML_UNSAFE,
        ),
        (
            "a: &b {custom_plugins: [c]}\n<<: *b\n",
            Code::CONF_YAML_UNSAFE,
        ),
        ("custom_plugins: !!set [a]\n", Code::CONF_YAML_UNSAFE),
        (
            "custom_plugins: [a]\ncustom_plugins: [b]\n",
            Code::CONF_UNPARSABLE,
        ),
        ("a: 1\n---\ncustom_plugins: [b]\n", Code::CONF_YAML_UNSAFE),
        ("a: 1\n...\n", Code::CONF_YAML_UNSAFE),
        ("\u{feff}a: 1\n", Code::CONF_YAML_UNSAFE),
        ("%YAML 1.1\n---\na: 1\n", Code::CONF_YAML_UNSAFE),
        ("a: [1\n", Code::CONF_UNPARSABLE),
        ("just text\n", Code::CONF_YAML_UNSAFE),
        ("- a\n", Code::CONF_YAML_UNSAFE),
        (
            "a: \"two\ncustom_plugins:\n - lines\"\n",
            Code::CONF_YAML_UNSAFE,
        ),
    ] {
        assert_eq!(edit(text, &["x"], &[]), Err(code), "{text:?}");
    }
    assert_eq!(
        KongYml::parse(b"a: \xff\n", CUSTOM).unwrap_err().code,
        Code::CONF_UNPARSABLE
    );
    assert_eq!(
        KongYml::parse(&vec![b'#'; (1 << 20) + 1], CUSTOM)
            .unwrap_err()
            .code,
        Code::CONF_TOO_LARGE
    );
}

#[test]
fn the_link_dir_is_in_the_lua_path_of_the_nginx_block() {
    let text = "custom_plugins:\n  - a\nnginx: |\n  http {\n    lua_package_path ';;';\n    \
        lua_code_cache on;\n  }\n";
    let change = |n: Option<u64>| ConfChange {
        add: set(&["x"]),
        link_dir: n.map(|n| PathBuf::from(format!("/opt/kctl/gen/{n}"))),
        ..ConfChange::default()
    };
    let path = "/opt/kctl/gen/1/?.lua;/opt/kctl/gen/1/?/init.lua;;;";
    let first_edit = apply(text, CUSTOM, &change(Some(1))).unwrap();
    assert_eq!(
        first_edit,
        text.replace("- a\n", "- a\n  - x\n")
            .replace("';;'", &format!("'{path}'"))
    );
    let second_edit = apply(&first_edit, CUSTOM, &change(Some(2))).unwrap();
    assert_eq!(second_edit, first_edit.replace("gen/1", "gen/2"));
    let removal = ConfChange {
        remove: set(&["x"]),
        ..ConfChange::default()
    };
    assert_eq!(apply(&second_edit, CUSTOM, &removal).as_deref(), Ok(text));

    // A link directory needs exactly one `lua_package_path`.
    for text in [
        "a: 1\n",
        "nginx: |\n  lua_package_path ';;';\n  lua_package_path ';;';\n",
    ] {
        assert_eq!(
            apply(text, CUSTOM, &change(Some(1))),
            Err(Code::LUA_PATH_NOT_FOUND),
            "{text:?}"
        );
        assert!(apply(text, CUSTOM, &change(None)).is_ok(), "{text:?}");
    }
}

/// The list of plugins in brackets, as a block, missing, or commented out.
fn any_list() -> impl Strategy<Value = String> {
    let name = prop::sample::select(vec!["a", "b-c", "D_1", "\"q\"", "'r'"]);
    let names = prop::collection::vec(name, 0..4);
    let comment = prop::sample::select(vec!["", " # note", "   "]);
    prop_oneof![
        (names.clone(), comment.clone())
            .prop_map(|(n, c)| format!("custom_plugins: [{}]{c}\n", n.join(", "))),
        (names, prop::sample::select(vec!["", "  ", "    "]), comment).prop_map(
            |(names, indent, c)| {
                let items: String = names
                    .iter()
                    .map(|n| format!("{indent}- {n}{c}\n"))
                    .collect();
                format!("custom_plugins:{c}\n{items}")
            }
        ),
        Just(String::new()),
        Just("# custom_plugins:\n  # - hello\n".to_owned()),
    ]
}

/// Other content of the file, some of which looks like the list.
fn other_content() -> impl Strategy<Value = String> {
    prop_oneof![
        "k[0-9]{1,6}: [a-z]{1,6}( # [a-z]{0,5})?\n",
        Just("# comment\n".to_owned()),
        Just("\n".to_owned()),
        Just("n: |\n  custom_plugins:\n    - a\n\n  #{}\n".to_owned()),
        Just("t:\n  u:\n    - a\n".to_owned()),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, ..ProptestConfig::default() })]

    #[test]
    fn parsing_and_editing_never_panic(text in "[ -~\n]{0,80}") {
        if let Ok(yml) = KongYml::parse(text.as_bytes(), CUSTOM) {
            let change = ConfChange { add: set(&["x"]), ..ConfChange::default() };
            let _ = yml.edit(&change, &managed_path());
        }
    }

    #[test]
    fn edits_change_only_the_listed_names(
        before in prop::collection::vec(other_content(), 0..4),
        list in any_list(),
        after in prop::collection::vec(other_content(), 0..4),
        crlf in any::<bool>(),
        lacks_final_newline in any::<bool>(),
    ) {
        let mut text = format!("{}{list}{}", before.concat(), after.concat());
        if lacks_final_newline {
            text.truncate(text.trim_end_matches('\n').len());
        }
        if crlf {
            text = text.replace('\n', "\r\n");
        }
        let Ok(yml) = KongYml::parse(text.as_bytes(), CUSTOM) else { return Ok(()) };

        let edited = edit(&text, &["x"], &[]).unwrap();
        let names = |text: &str| {
            let yml = KongYml::parse(text.as_bytes(), CUSTOM).unwrap();
            BTreeSet::from_iter(yml.plugins().unwrap())
        };
        let mut expected: BTreeSet<String> = yml.plugins().unwrap().into_iter().collect();
        expected.insert("x".into());
        prop_assert_eq!(names(&edited), expected);

        // Adding the name twice changes nothing, and removing it restores the text.
        prop_assert_eq!(&edit(&edited, &["x"], &[]).unwrap(), &edited);
        prop_assert_eq!(edit(&edited, &[], &["x"]).unwrap(), text);
    }
}
