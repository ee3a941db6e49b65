//! Tars that packing must reject, each with its error code. Most cases add one bad entry to the
//! valid plugin `probe`.

use kctl_package::LoadOptions;

use crate::fixtures::entry_type::{
    BLOCK_DEVICE, CHAR_DEVICE, DIRECTORY, FIFO, GNU_LONG_NAME, GNU_SPARSE, HARD_LINK, PAX,
    PAX_GLOBAL, SYMLINK,
};
use crate::fixtures::{Header, Tar, assert_refused, gz, load_bytes, record, zeros_gz};

const PLUGIN_DIR: &str = "kong/plugins/probe";

fn in_plugin(name: &str) -> Vec<u8> {
    format!("{PLUGIN_DIR}/{name}").into_bytes()
}

/// Loads each (description, tar, expected code), both plain and gzipped.
fn assert_all_rejected(cases: Vec<(&str, Tar, &str)>) {
    let options = LoadOptions::default();
    for (case, tar, code) in cases {
        let bytes = tar.end();
        assert_refused(case, load_bytes("probe.tar", &bytes, &options), code);
        assert_refused(
            &format!("{case}, gz"),
            load_bytes("p.tar.gz", &gz(&bytes), &options),
            code,
        );
    }
}

#[test]
fn unsafe_paths_are_rejected() {
    let long = in_plugin(&format!("{}x.lua", "a/".repeat(150)));
    assert_all_rejected(vec![
        (
            "parent",
            Tar::probe().file(b"../../x.lua", b"x"),
            "PATH_ESCAPE",
        ),
        (
            "parent in the middle",
            Tar::probe().file(b"kong/../../x.lua", b"x"),
            "PATH_ESCAPE",
        ),
        (
            "absolute",
            Tar::probe().file(b"/etc/cron.d/x", b"x"),
            "PATH_ESCAPE",
        ),
        (
            "backslash",
            Tar::probe().file(b"..\\x.lua", b"x"),
            "PATH_ESCAPE",
        ),
        (
            "NUL in the field",
            Tar::probe().file(b"x.lua\0.txt", b"x"),
            "PATH_ESCAPE",
        ),
        (
            "NUL in pax",
            Tar::probe().pax("path", b"x.lua\0y").file(b"x", b"x"),
            "PATH_ESCAPE",
        ),
        (
            "parent in pax",
            Tar::probe().pax("path", b"../x.lua").file(b"x", b"x"),
            "PATH_ESCAPE",
        ),
        (
            "parent in a GNU name",
            Tar::probe()
                .extension(GNU_LONG_NAME, b"../x.lua\0")
                .file(b"x", b"x"),
            "PATH_ESCAPE",
        ),
        (
            "a directory that escapes",
            Tar::probe().empty_entry(b"../d/", DIRECTORY, b""),
            "PATH_ESCAPE",
        ),
        (
            "line break",
            Tar::probe().file(&in_plugin("a\nb.lua"), b"x"),
            "PATH_INVALID",
        ),
        ("no name", Tar::probe().file(b"", b"x"), "PATH_INVALID"),
        (
            "not UTF-8",
            Tar::probe().file(&[&in_plugin("")[..], b"\xff.lua"].concat(), b"x"),
            "NAME_NOT_UTF8",
        ),
        (
            "300 bytes",
            Tar::probe().pax("path", &long).file(b"x", b"x"),
            "PATH_TOO_LONG",
        ),
    ]);
}

#[test]
fn links_are_rejected() {
    assert_all_rejected(vec![
        (
            "symlink out",
            Tar::probe().empty_entry(b"docs/x", SYMLINK, b"../../etc/passwd"),
            "LINK_NOT_ALLOWED",
        ),
        (
            "symlink to an absolute path",
            Tar::probe().empty_entry(b"x", SYMLINK, b"/etc"),
            "LINK_NOT_ALLOWED",
        ),
        (
            "symlink out in pax",
            Tar::probe()
                .pax("linkpath", b"../x")
                .empty_entry(b"x", SYMLINK, b"y"),
            "LINK_NOT_ALLOWED",
        ),
        (
            "symlink in the plugin",
            Tar::probe().empty_entry(&in_plugin("a.lua"), SYMLINK, b"handler.lua"),
            "LINK_NOT_ALLOWED",
        ),
        (
            "the plugin is a symlink",
            Tar::default().empty_entry(PLUGIN_DIR.as_bytes(), SYMLINK, b"../../src"),
            "LINK_NOT_ALLOWED",
        ),
        (
            "symlink, then a file through it",
            Tar::probe()
                .empty_entry(b"d", SYMLINK, b"kong")
                .file(b"d/x", b"x"),
            "LINK_NOT_ALLOWED",
        ),
        (
            "a file, then a symlink around it",
            Tar::probe()
                .file(b"d/x", b"x")
                .empty_entry(b"d", SYMLINK, b"kong"),
            "DUPLICATE_PATH",
        ),
        (
            "hard link",
            Tar::probe().empty_entry(&in_plugin("a.lua"), HARD_LINK, &in_plugin("handler.lua")),
            "LINK_NOT_ALLOWED",
        ),
        (
            "hard link to a system file",
            Tar::probe().empty_entry(b"x", HARD_LINK, b"/etc/shadow"),
            "LINK_NOT_ALLOWED",
        ),
    ]);
}

#[test]
fn special_files_and_modes_are_rejected() {
    assert_all_rejected(vec![
        (
            "character device",
            Tar::probe().empty_entry(b"null", CHAR_DEVICE, b""),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "block device",
            Tar::probe().empty_entry(b"sda", BLOCK_DEVICE, b""),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "pipe",
            Tar::probe().empty_entry(b"p", FIFO, b""),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "GNU sparse",
            Tar::probe().empty_entry(b"s", GNU_SPARSE, b""),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "pax sparse",
            Tar::probe().pax("GNU.sparse.major", b"1").file(b"s", b"x"),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "unknown type",
            Tar::probe().empty_entry(b"?", b'Z', b""),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "setuid",
            Tar::probe().header(&Header {
                mode: 0o4755,
                ..Header::file(&in_plugin("a.lua"), 0)
            }),
            "MODE_NOT_ALLOWED",
        ),
        (
            "setgid",
            Tar::probe().header(&Header {
                mode: 0o2755,
                ..Header::file(b"a", 0)
            }),
            "MODE_NOT_ALLOWED",
        ),
    ]);
}

#[test]
fn colliding_paths_are_rejected() {
    assert_all_rejected(vec![
        (
            "twice",
            Tar::probe().file(&in_plugin("handler.lua"), b"x"),
            "DUPLICATE_PATH",
        ),
        (
            "twice, spelled differently",
            Tar::probe().file(b"kong//plugins/./probe/handler.lua", b"x"),
            "DUPLICATE_PATH",
        ),
        (
            "a file below a file",
            Tar::probe().file(&in_plugin("handler.lua/x"), b"x"),
            "DUPLICATE_PATH",
        ),
        (
            "a directory in a file's place",
            Tar::probe().empty_entry(&in_plugin("handler.lua"), DIRECTORY, b""),
            "DUPLICATE_PATH",
        ),
        (
            "case",
            Tar::probe().file(&in_plugin("Handler.lua"), b"x"),
            "CASE_COLLISION",
        ),
        (
            "case of a directory",
            Tar::probe().file(&in_plugin("SUB/y.lua"), b"x"),
            "CASE_COLLISION",
        ),
    ]);
}

#[test]
fn contradictory_headers_are_rejected() {
    assert_all_rejected(vec![
        (
            "pax size",
            Tar::probe()
                .pax("size", b"3")
                .file(&in_plugin("a.lua"), b"x"),
            "ARCHIVE_CORRUPT",
        ),
        (
            "pax size is no number",
            Tar::probe().pax("size", b"-1").file(b"a", b"x"),
            "ARCHIVE_CORRUPT",
        ),
        (
            "pax without length",
            Tar::probe().extension(PAX, b"path=x\n").file(b"a", b"x"),
            "ARCHIVE_CORRUPT",
        ),
        (
            "pax record beyond its header",
            Tar::probe().extension(PAX, b"99 path=x\n").file(b"a", b"x"),
            "ARCHIVE_CORRUPT",
        ),
        (
            "pax record of length 0",
            Tar::probe().extension(PAX, b"0 path=x\n").file(b"a", b"x"),
            "ARCHIVE_CORRUPT",
        ),
        (
            "two names",
            Tar::probe()
                .pax("path", b"a")
                .pax("path", b"b")
                .file(b"c", b"x"),
            "ARCHIVE_CORRUPT",
        ),
        (
            "a name for all",
            Tar::probe()
                .extension(PAX_GLOBAL, &record("path", b"a"))
                .file(b"c", b"x"),
            "ARCHIVE_CORRUPT",
        ),
        (
            "a header for nothing",
            Tar::probe().pax("path", b"a"),
            "ARCHIVE_CORRUPT",
        ),
        (
            "a directory with content",
            Tar::probe()
                .header(&Header {
                    kind: DIRECTORY,
                    ..Header::file(b"d", 512)
                })
                .data(&[1; 512]),
            "ARCHIVE_CORRUPT",
        ),
    ]);
}

#[test]
fn oversized_entries_are_rejected() {
    assert_all_rejected(vec![
        (
            "a file of 10 GB",
            Tar::default().header(&Header::file(&in_plugin("handler.lua"), 10 << 30)),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "a file of 2^63 bytes",
            Tar::default().header(&Header::file(b"x", 1 << 63)),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "a name of 10 GB",
            Tar::default()
                .header(&Header {
                    kind: GNU_LONG_NAME,
                    ..Header::file(b"x", 10 << 30)
                })
                .data(&vec![b'a'; 1 << 20]),
            "ARCHIVE_CORRUPT",
        ),
        (
            "a file of 5 MiB",
            Tar::probe().file(&in_plugin("data.lua"), &vec![b'-'; 5 << 20]),
            "ARCHIVE_TOO_LARGE",
        ),
    ]);
}

#[test]
fn compiled_code_is_rejected() {
    assert_all_rejected(vec![
        (
            "library",
            Tar::probe().file(&in_plugin("a.so"), b"x"),
            "NATIVE_NOT_ALLOWED",
        ),
        (
            "library with a version",
            Tar::probe().file(b"lib/a.so.1", b"x"),
            "NATIVE_NOT_ALLOWED",
        ),
        (
            "library under another name",
            Tar::probe().file(&in_plugin("a.lua"), b"\x7fELF\x02"),
            "NATIVE_NOT_ALLOWED",
        ),
        (
            "LuaJIT bytecode",
            Tar::probe().file(&in_plugin("a.lua"), b"\x1bLJ\x02"),
            "BYTECODE_NOT_ALLOWED",
        ),
        (
            "Lua bytecode under another name",
            Tar::probe().file(&in_plugin("a.dat"), b"\x1bLua"),
            "BYTECODE_NOT_ALLOWED",
        ),
    ]);
}

#[test]
fn a_tar_without_exactly_one_validly_named_plugin_is_rejected() {
    assert_all_rejected(vec![
        (
            "no plugin",
            Tar::default().file(b"README.md", b"x"),
            "NO_PLUGIN_FOUND",
        ),
        (
            "a plugin in tests only",
            Tar::default()
                .file(b"w/a", b"")
                .file(b"w/spec/kong/plugins/x/handler.lua", b""),
            "NO_PLUGIN_FOUND",
        ),
        (
            "two plugins",
            Tar::probe().file(b"kong/plugins/other/handler.lua", b"x"),
            "MULTIPLE_PLUGINS",
        ),
        (
            "two bare plugins",
            Tar::default()
                .file(b"a/handler.lua", b"")
                .file(b"b/handler.lua", b""),
            "MULTIPLE_PLUGINS",
        ),
        (
            "one plugin in two forms",
            Tar::default()
                .file(b"a/kong/plugins/p/handler.lua", b"x")
                .file(b"b/kong/plugins/p/handler.lua", b"y"),
            "PLUGIN_TWICE",
        ),
        (
            "a name with a dot",
            Tar::default().file(b"kong/plugins/a.b/handler.lua", b"x"),
            "NAME_INVALID",
        ),
        (
            "a name with a command",
            Tar::default().file(b"kong/plugins/$(id)/handler.lua", b"x"),
            "NAME_INVALID",
        ),
        (
            "a look-alike",
            Tar::default().file("kong/plugins/k\u{435}y/handler.lua".as_bytes(), b"x"),
            "NAME_INVALID",
        ),
        (
            "a reserved name",
            Tar::default().file(b"kong/plugins/bundled/handler.lua", b"x"),
            "NAME_RESERVED",
        ),
        (
            "one of Kong's",
            Tar::default().file(b"kong/plugins/key-auth/handler.lua", b"x"),
            "PLUGIN_BUNDLED",
        ),
    ]);
}

#[test]
fn too_many_entries_are_rejected() {
    // A release may have 2,000 files, and an archive 20,000 entries.
    assert_all_rejected(vec![
        (
            "too many files",
            (0..2001).fold(Tar::probe(), |tar, n| {
                tar.file(&in_plugin(&format!("{n}.lua")), b"")
            }),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "too many entries",
            (0..20_001).fold(Tar::default(), |tar, n| {
                tar.file(format!("{n}").as_bytes(), b"")
            }),
            "TOO_MANY_ENTRIES",
        ),
        (
            "a directory 20 001 times",
            (0..20_001).fold(Tar::default(), |tar, _| {
                tar.empty_entry(b"d/", DIRECTORY, b"")
            }),
            "TOO_MANY_ENTRIES",
        ),
    ]);
}

#[test]
fn damaged_and_incomplete_archives_are_rejected() {
    let tar = Tar::probe().end();
    let tgz = gz(&tar);
    let flipped = |bytes: &[u8], at: usize| {
        let mut bytes = bytes.to_vec();
        bytes[at] ^= 0xff;
        bytes
    };

    // A tar ends with 1,024 zeros; this one has its second header at byte 1,024. A gzip ends with
    // a checksum and a length of four bytes each.
    let cases: Vec<(&str, Vec<u8>, &str)> = vec![
        ("empty", Vec::new(), "NOT_AN_ARCHIVE"),
        ("Lua", b"return {}".to_vec(), "NOT_AN_ARCHIVE"),
        (
            "a page of the web",
            b"<!doctype html>".repeat(100),
            "NOT_AN_ARCHIVE",
        ),
        ("zeros", vec![0; 10_240], "NOT_AN_ARCHIVE"),
        ("bzip2", b"BZh91AY&SY".to_vec(), "NOT_AN_ARCHIVE"),
        ("gzip of something else", gz(b"return {}"), "NOT_AN_ARCHIVE"),
        (
            "half of a tar",
            tar[..tar.len() / 2].to_vec(),
            "ARCHIVE_TRUNCATED",
        ),
        (
            "a tar without end",
            tar[..tar.len() - 1024].to_vec(),
            "ARCHIVE_TRUNCATED",
        ),
        (
            "half of a gzip",
            tgz[..tgz.len() / 2].to_vec(),
            "ARCHIVE_TRUNCATED",
        ),
        (
            "a gzip without checksum",
            tgz[..tgz.len() - 8].to_vec(),
            "ARCHIVE_TRUNCATED",
        ),
        (
            "a gzip of half a tar",
            gz(&tar[..tar.len() / 2]),
            "ARCHIVE_TRUNCATED",
        ),
        (
            "a wrong checksum",
            flipped(&tgz, tgz.len() - 8),
            "ARCHIVE_CORRUPT",
        ),
        (
            "a wrong length",
            flipped(&tgz, tgz.len() - 1),
            "ARCHIVE_CORRUPT",
        ),
        (
            "a header with a wrong checksum",
            flipped(&tar, 1024 + 3),
            "ARCHIVE_CORRUPT",
        ),
        (
            "data after the tar",
            [&tar[..], b"#!/bin/sh\n"].concat(),
            "ARCHIVE_CORRUPT",
        ),
        ("a second tar", [&tar[..], &tar].concat(), "ARCHIVE_CORRUPT"),
        (
            "data after the gzip",
            [&tgz[..], b"#!/bin/sh\n"].concat(),
            "ARCHIVE_CORRUPT",
        ),
        (
            "a second gzip",
            [&tgz[..], &tgz].concat(),
            "ARCHIVE_CORRUPT",
        ),
    ];
    for (case, bytes, code) in cases {
        assert_refused(
            case,
            load_bytes("probe.tar.gz", &bytes, &LoadOptions::default()),
            code,
        );
    }
}

#[test]
fn zeros_after_the_end_are_accepted_up_to_the_limit() {
    let padded = [&Tar::probe().end()[..], &[0; 9 * 1024]].concat();
    assert!(load_bytes("probe.tar", &padded, &LoadOptions::default()).is_ok());
    let bomb = [gz(&Tar::probe().end()), zeros_gz(256)].concat();
    assert_refused(
        "zeros",
        load_bytes("probe.tgz", &bomb, &LoadOptions::default()),
        "ARCHIVE_TOO_LARGE",
    );
}

/// Harmless oddities that real tools leave in archives.
#[test]
fn harmless_oddities_are_accepted() {
    let oddities = Tar::default()
        .extension(PAX_GLOBAL, &record("comment", b"0123456789abcdef"))
        .empty_entry(b"./", DIRECTORY, b"")
        .empty_entry(b"./kong/", DIRECTORY, b"")
        .empty_entry(b"kong/", DIRECTORY, b"")
        .header(&Header {
            mode: 0o2775,
            kind: DIRECTORY,
            ..Header::file(b"kong/plugins/", 0)
        })
        .extension(
            PAX,
            &[
                record("mtime", b"1.5"),
                record("SCHILY.xattr.a", b"\x01\n\x02"),
            ]
            .concat(),
        )
        .file(b"kong/plugins/probe/._handler.lua", b"\0\x05\x16\x07")
        .extension(GNU_LONG_NAME, b"kong/plugins/probe/deep.lua\0")
        .file(b"short", b"return 1")
        .empty_entry(b"docs/latest", SYMLINK, b"../README.md")
        .file(b".git/config", b"x");
    let tar = Tar([oddities.0, Tar::probe().0].concat());
    let package = load_bytes("probe.tar", &tar.end(), &LoadOptions::default()).unwrap();
    let paths: Vec<_> = package
        .files
        .iter()
        .map(|f| f.entry.path.as_str())
        .collect();
    assert_eq!(
        paths,
        ["deep.lua", "handler.lua", "schema.lua", "sub/x.lua"]
    );
}
