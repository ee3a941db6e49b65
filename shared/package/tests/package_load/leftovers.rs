//! Links and special files in a directory are errors only if the release would have them.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;

use kctl_package::{LoadOptions, Package, load};
use kctl_protocol::fault::Fault;
use tempfile::TempDir;

use crate::fixtures::{Lua, assert_refused, write_tree};

fn write(root: &Path, path: &str, text: &str) {
    write_tree(root, &[(path.to_owned(), text.as_bytes().to_vec())]);
}

fn create_repository(folder: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let plugin = dir.path().join(folder);
    write(&plugin, "handler.lua", "require 'acme.util' return {}");
    write(
        &plugin,
        "schema.lua",
        "return { name = 'mark', fields = {} }",
    );
    dir
}

fn pack(dir: &TempDir) -> Result<Package, Fault> {
    load(dir.path(), &LoadOptions::default(), &Lua)
}

#[test]
fn leftovers_do_not_change_the_release() {
    let outside = tempfile::tempdir().unwrap();
    for folder in ["kong/plugins/mark", "src", ""] {
        let dir = create_repository(folder);
        let clean = pack(&dir).unwrap();

        let root = dir.path();
        fs::create_dir(root.join("run")).unwrap();
        UnixListener::bind(root.join("run/events")).unwrap();
        symlink(outside.path(), root.join("result")).unwrap();
        symlink("gone", root.join("run/latest.log")).unwrap();
        write(root, "run/back\\slash.log", "");
        write(root, "tools/pyvenv.cfg", "");
        write(root, "tools/lib/speedups.so", "");

        assert_eq!(pack(&dir).unwrap(), clean, "{folder}");
    }
}

#[test]
fn a_link_to_needed_code_outside_is_rejected() {
    let outside = tempfile::tempdir().unwrap();
    write(outside.path(), "util.lua", "return {}");
    for (folder, link) in [
        ("kong/plugins/mark", "acme"),
        ("kong/plugins/mark", "kong/plugins/second"),
        ("src", "src/migrations"),
        ("src", "mark-1.0-1.rockspec"),
    ] {
        let dir = create_repository(folder);
        symlink(outside.path(), dir.path().join(link)).unwrap();
        assert_refused(link, pack(&dir), "LINK_NOT_ALLOWED");
    }
}

#[test]
fn a_linked_plugin_is_reported_as_a_link() {
    let outside = create_repository("");
    let dir = tempfile::tempdir().unwrap();
    symlink(outside.path(), dir.path().join("src")).unwrap();
    assert_refused("src", pack(&dir), "LINK_NOT_ALLOWED");
}
