//! Tests the editor on files like Kong's default ones. Kong's own files are not part of this
//! repository. To test them too, set `KCTL_TEST_CONFS` to a directory with
//! `kong-VERSION.conf.default` and `kong-VERSION.yml` files, as in Kong's repository at its tags.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

#[path = "../../../tests/src/skip.rs"]
mod skip;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::{Dialect, Grammar};
use kctl_conf_editor::kong_conf::{Comments, ConfChange, ManagedLuaPath};
use kctl_conf_editor::node_conf::NodeConf;

/// The version in a file name like `kong-3.9.1.conf.default`.
fn version_of(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?.strip_prefix("kong-")?;
    let end = [".conf.default", ".conf", ".yml"]
        .iter()
        .find_map(|end| name.strip_suffix(end))?;
    Some(end.to_owned())
}

fn lines(text: &[u8]) -> Vec<&[u8]> {
    text.split_inclusive(|b| *b == b'\n').collect()
}

/// The removed and the added lines, between the common beginning and the common end of both texts.
fn diff_lines<'a>(old: &'a [u8], new: &'a [u8]) -> (Vec<&'a [u8]>, Vec<&'a [u8]>) {
    let old = lines(old);
    let new = lines(new);
    let common_start = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
    let max_common_end = old.len().min(new.len()) - common_start;
    let common_end = old
        .iter()
        .rev()
        .zip(new.iter().rev())
        .take_while(|(a, b)| a == b)
        .count()
        .min(max_common_end);
    (
        old[common_start..old.len() - common_end].to_vec(),
        new[common_start..new.len() - common_end].to_vec(),
    )
}

/// Checks that edits of `text` change as few lines as possible, and that undoing them restores it.
fn assert_edits_are_reversible(path: &Path, text: &[u8], grammar: Grammar) {
    let managed_path = ManagedLuaPath::new(Path::new("/opt/kctl"));
    let file_name = path.display();
    let parse =
        |text: &[u8]| NodeConf::parse(text, grammar).unwrap_or_else(|e| panic!("{file_name}: {e}"));
    let edit = |text: &[u8], add: &[&str], remove: &[&str], link_dir: Option<&str>| {
        let set = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        let change = ConfChange {
            servers: None,
            add: set(add),
            remove: set(remove),
            link_dir: link_dir.map(PathBuf::from),
            nginx: None,
        };
        parse(text)
            .edit(&change, &managed_path)
            .unwrap_or_else(|e| panic!("{file_name}: {e}"))
    };
    let names = |text: &[u8]| {
        parse(text)
            .plugins()
            .unwrap()
            .into_iter()
            .collect::<BTreeSet<_>>()
    };

    // The first name only adds lines.
    let with_one = edit(text, &["hello-world"], &[], None);
    let (removed, added) = diff_lines(text, &with_one);
    // YAML needs a key and an item. Kong 0.9.0 allows no comment after a list, so the mark gets a
    // line too.
    let fits_one_line =
        matches!(grammar, Grammar::Conf(style) if style.comments != Comments::FirstButNotInLists);
    let max_added = if fits_one_line { 1 } else { 2 };
    assert!(removed.is_empty(), "{file_name}: {added:?}");
    assert!(
        (1..=max_added).contains(&added.len()),
        "{file_name}: {added:?}"
    );
    let mut expected = names(text);
    expected.insert("hello-world".into());
    assert_eq!(names(&with_one), expected, "{file_name}");
    assert_eq!(
        edit(&with_one, &["hello-world"], &[], None),
        with_one,
        "{file_name}"
    );
    assert_eq!(
        edit(&with_one, &[], &["hello-world"], None),
        text,
        "{file_name}"
    );

    // A second name changes or adds one line.
    let with_two = edit(&with_one, &["Other_1"], &[], None);
    let (removed, added) = diff_lines(&with_one, &with_two);
    assert!(removed.len() <= 1, "{file_name}: {removed:?} {added:?}");
    assert_eq!(added.len(), 1, "{file_name}: {removed:?} {added:?}");
    let with_other = edit(&with_two, &[], &["hello-world"], None);
    assert_eq!(
        edit(&with_other, &[], &["Other_1"], None),
        text,
        "{file_name}"
    );

    // Another link directory changes one line.
    let linked = edit(text, &["hello-world"], &[], Some("/opt/kctl/gen/1"));
    assert_eq!(
        parse(&linked).link_dir(&managed_path),
        Some("/opt/kctl/gen/1".into()),
        "{file_name}"
    );
    let next = edit(&linked, &["hello-world"], &[], Some("/opt/kctl/gen/2"));
    let (_, added) = diff_lines(&linked, &next);
    assert_eq!(added.len(), 1, "{file_name}");
    assert_eq!(
        edit(&next, &[], &["hello-world"], None),
        text,
        "{file_name}"
    );
}

#[test]
#[ignore = "needs KCTL_TEST_CONFS, a directory with Kong's default files"]
fn edits_of_kongs_default_files_can_be_undone() {
    let Some(directory) = std::env::var_os("KCTL_TEST_CONFS") else {
        return skip::skip("KCTL_TEST_CONFS is not set");
    };
    let mut checked = 0;
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let Some(version) = version_of(&path) else {
            continue;
        };
        let text = std::fs::read(&path).unwrap();
        assert_edits_are_reversible(&path, &text, Dialect::grammar_of(&version).unwrap());
        let crlf = String::from_utf8(text).unwrap().replace('\n', "\r\n");
        assert_edits_are_reversible(
            &path,
            crlf.as_bytes(),
            Dialect::grammar_of(&version).unwrap(),
        );
        checked += 1;
    }
    println!("{checked} files");
    assert!(
        checked > 0,
        "no file is named like kong-3.9.1.conf.default or kong-0.8.3.yml"
    );
}

#[test]
fn edits_of_files_like_kongs_own_can_be_undone() {
    // The layout of Kong's default file. Each version fills in its `KEY` and `VALUE`.
    let conf = concat!(
        "# Settings that are commented out have these values.\n\n",
        "#log_level = notice  # how much\n\n",
        "#KEY = VALUE      # Comma-separated\n",
        "      # names of plugins.\n",
        "      #\n",
        "      # More about them.\n\n",
        "#lua_package_path = ./?.lua;./?/init.lua;  # where\n",
        "      # modules are\n\n",
        "#last = 1\n",
    );
    for (version, key, value) in [
        ("0.9.9", "custom_plugins", ""),
        ("0.10.4", "custom_plugins", ""),
        ("0.13.1", "custom_plugins", ""),
        ("0.14.1", "plugins", "bundled"),
        ("1.5.1", "plugins", "bundled"),
        ("2.8.5", "plugins", "bundled"),
        ("3.9.1", "plugins", "bundled"),
    ] {
        let text = conf.replace("KEY", key).replace("VALUE", value);
        let grammar = Dialect::grammar_of(version).unwrap();
        for text in [
            text.clone(),
            text.replace('\n', "\r\n"),
            text.trim_end().to_owned(),
        ] {
            assert_edits_are_reversible(Path::new(version), text.as_bytes(), grammar);
        }

        // The new line goes below the comment that documents its key.
        let change = ConfChange {
            add: BTreeSet::from(["x".to_owned()]),
            ..ConfChange::default()
        };
        let managed_path = ManagedLuaPath::new(Path::new("/opt/kctl"));
        let edited = NodeConf::parse(text.as_bytes(), grammar)
            .unwrap()
            .edit(&change, &managed_path)
            .unwrap();
        let edited = String::from_utf8(edited).unwrap();
        let list = if key == "plugins" { "bundled,x" } else { "x" };
        let expected = text.replace(
            "# More about them.\n",
            &format!("# More about them.\n{key} = {list} # added by kctl\n"),
        );
        assert_eq!(edited, expected, "{version}");
    }
}
