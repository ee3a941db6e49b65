//! Directories, paths and options that packing must reject, each with its error code.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;

use kctl_package::{LoadOptions, load};

use crate::fixtures::{Lua, assert_refused, probe, write_tree};

/// Damages the directory of a valid plugin.
type Damage = fn(&Path);

#[test]
fn malicious_directories_are_rejected() {
    let cases: &[(&str, Damage, &str)] = &[
        (
            "symlink out",
            |dir| symlink("/etc/passwd", dir.join("x.lua")).unwrap(),
            "LINK_NOT_ALLOWED",
        ),
        (
            "symlink to nothing",
            |dir| symlink("gone.lua", dir.join("x.lua")).unwrap(),
            "LINK_NOT_ALLOWED",
        ),
        (
            "directory in itself",
            |dir| symlink("..", dir.join("sub/more")).unwrap(),
            "LINK_NOT_ALLOWED",
        ),
        (
            "socket",
            |dir| drop(UnixListener::bind(dir.join("s")).unwrap()),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "setuid",
            |dir| {
                fs::set_permissions(dir.join("handler.lua"), fs::Permissions::from_mode(0o4755))
                    .unwrap()
            },
            "MODE_NOT_ALLOWED",
        ),
        (
            "case",
            |dir| fs::write(dir.join("Handler.lua"), "").unwrap(),
            "CASE_COLLISION",
        ),
        (
            "library",
            |dir| fs::write(dir.join("x.so"), "").unwrap(),
            "NATIVE_NOT_ALLOWED",
        ),
        (
            "bytecode",
            |dir| fs::write(dir.join("x.lua"), b"\x1bLJ").unwrap(),
            "BYTECODE_NOT_ALLOWED",
        ),
        (
            "backslash",
            |dir| fs::write(dir.join("a\\b.lua"), "").unwrap(),
            "PATH_ESCAPE",
        ),
        (
            "line break",
            |dir| fs::write(dir.join("a\nb.lua"), "").unwrap(),
            "PATH_INVALID",
        ),
        (
            "not UTF-8",
            |dir| fs::write(dir.join(OsStr::from_bytes(b"\xff.lua")), "").unwrap(),
            "NAME_NOT_UTF8",
        ),
        (
            "300 bytes",
            |dir| {
                let deep = dir.join("d".repeat(140)).join("e".repeat(140));
                fs::create_dir_all(&deep).unwrap();
                fs::write(deep.join("x.lua"), "").unwrap();
            },
            "PATH_TOO_LONG",
        ),
        (
            "5 MiB",
            |dir| fs::write(dir.join("x.lua"), vec![b'-'; 5 << 20]).unwrap(),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "10 GB of nothing",
            |dir| {
                fs::File::create(dir.join("x.lua"))
                    .unwrap()
                    .set_len(10 << 30)
                    .unwrap()
            },
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "a second plugin",
            |dir| {
                fs::create_dir(dir.join("../other")).unwrap();
                fs::write(dir.join("../other/schema.lua"), "").unwrap();
            },
            "MULTIPLE_PLUGINS",
        ),
        (
            "no plugin",
            |dir| {
                ["handler.lua", "schema.lua"]
                    .iter()
                    .for_each(|f| fs::remove_file(dir.join(f)).unwrap())
            },
            "NO_PLUGIN_FOUND",
        ),
    ];
    for (case, damage, code) in cases {
        let dir = tempfile::tempdir().unwrap();
        write_tree(dir.path(), &probe("kong/plugins/probe/"));
        damage(&dir.path().join("kong/plugins/probe"));
        assert_refused(case, load(dir.path(), &LoadOptions::default(), &Lua), code);
    }
}

#[test]
fn unreadable_paths_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let absent = dir.path().join("absent");
    assert_refused(
        "absent",
        load(&absent, &LoadOptions::default(), &Lua),
        "SOURCE_UNREADABLE",
    );
    let socket = dir.path().join("socket");
    let _listener = UnixListener::bind(&socket).unwrap();
    assert_refused(
        "socket",
        load(&socket, &LoadOptions::default(), &Lua),
        "NOT_AN_ARCHIVE",
    );
    let large = dir.path().join("large.tar.gz");
    fs::File::create(&large).unwrap().set_len(1 << 40).unwrap();
    assert_refused(
        "1 TB",
        load(&large, &LoadOptions::default(), &Lua),
        "ARCHIVE_TOO_LARGE",
    );
}

#[test]
fn options_that_do_not_match_the_source_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    write_tree(dir.path(), &probe("kong/plugins/probe/"));
    let named = LoadOptions {
        name: Some("other".parse().unwrap()),
        ..Default::default()
    };
    assert_refused(
        "another name",
        load(dir.path(), &named, &Lua),
        "NAME_MISMATCH",
    );
    for version in ["", "1 2", "1/2", "../1", "1\n", &"1".repeat(65)] {
        let options = LoadOptions {
            version: Some(version.into()),
            ..Default::default()
        };
        assert_refused(version, load(dir.path(), &options, &Lua), "VERSION_INVALID");
    }
}
