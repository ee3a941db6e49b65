//! Zips and rocks that packing must reject, each with its error code.

use kctl_package::LoadOptions;

use crate::fixtures::{Member, Tar, assert_refused, load_bytes, probe_members, zip};

const ROOT: &str = "lua/kong/plugins/probe/";
// The lengths of a zip's records, without names.
const END_RECORD_LEN: usize = 22;
const LIST_ENTRY_LEN: usize = 46;

// Unix modes, with the file type in their upper bits.
const SYMLINK_MODE: u32 = 0o120_777;
const DEVICE_MODE: u32 = 0o020_644;
const PIPE_MODE: u32 = 0o010_644;
const SETUID_MODE: u32 = 0o104_755;

/// A rock with the valid plugin `probe` and one more entry.
fn rock_with(extra: Member) -> Vec<u8> {
    let mut members = probe_members(ROOT);
    members.push(extra);
    zip(&members)
}

fn stored(name: &str, bytes: &[u8]) -> Member {
    Member::stored(name.as_bytes(), bytes)
}

/// A small file in the plugin's directory.
fn in_plugin(name: &str) -> Member {
    stored(&format!("{ROOT}{name}"), b"x")
}

/// Loads each (description, zip, expected code).
fn assert_all_rejected(cases: Vec<(&str, Vec<u8>, &str)>) {
    for (case, bytes, code) in cases {
        let result = load_bytes("probe-1.0-1.all.rock", &bytes, &LoadOptions::default());
        assert_refused(case, result, code);
    }
}

#[test]
fn unsafe_and_colliding_paths_are_rejected() {
    assert_all_rejected(vec![
        (
            "parent",
            rock_with(stored("../../x.lua", b"x")),
            "PATH_ESCAPE",
        ),
        ("absolute", rock_with(stored("/x.lua", b"x")), "PATH_ESCAPE"),
        (
            "backslash",
            rock_with(stored("..\\x.lua", b"x")),
            "PATH_ESCAPE",
        ),
        ("NUL", rock_with(stored("x.lua\0.txt", b"x")), "PATH_ESCAPE"),
        (
            "not UTF-8",
            rock_with(Member::stored(b"\xff.lua", b"x")),
            "NAME_NOT_UTF8",
        ),
        (
            "300 bytes",
            rock_with(in_plugin(&"a".repeat(300))),
            "PATH_TOO_LONG",
        ),
        (
            "150 bytes in one part",
            rock_with(in_plugin(&format!("{}.lua", "a".repeat(150)))),
            "PATH_TOO_LONG",
        ),
        (
            "twice",
            rock_with(in_plugin("handler.lua")),
            "DUPLICATE_PATH",
        ),
        (
            "case",
            rock_with(in_plugin("HANDLER.lua")),
            "CASE_COLLISION",
        ),
    ]);
}

#[test]
fn links_special_files_and_modes_are_rejected() {
    assert_all_rejected(vec![
        (
            "symlink out",
            rock_with(Member {
                mode: SYMLINK_MODE,
                ..stored("x", b"../../etc/passwd")
            }),
            "LINK_NOT_ALLOWED",
        ),
        (
            "symlink in the plugin",
            rock_with(Member {
                mode: SYMLINK_MODE,
                ..stored(&format!("{ROOT}a.lua"), b"handler.lua")
            }),
            "LINK_NOT_ALLOWED",
        ),
        (
            "device",
            rock_with(Member {
                mode: DEVICE_MODE,
                ..stored("x", b"")
            }),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "pipe",
            rock_with(Member {
                mode: PIPE_MODE,
                ..stored("x", b"")
            }),
            "SPECIAL_FILE_NOT_ALLOWED",
        ),
        (
            "setuid",
            rock_with(Member {
                mode: SETUID_MODE,
                ..in_plugin("a.lua")
            }),
            "MODE_NOT_ALLOWED",
        ),
    ]);
}

#[test]
fn corrupt_and_unsupported_entries_are_rejected() {
    let valid_rock = zip(&probe_members(ROOT));
    let deflated = Member::deflated(format!("{ROOT}a.lua").as_bytes(), &[b'-'; 10_000]);
    let mut truncated = deflated.clone();
    truncated.data.truncate(8);

    assert_all_rejected(vec![
        (
            "a directory with content",
            rock_with(stored("d/", b"x")),
            "ARCHIVE_CORRUPT",
        ),
        (
            "wrong checksum",
            rock_with(Member {
                crc: 1,
                ..in_plugin("a.lua")
            }),
            "ARCHIVE_CORRUPT",
        ),
        (
            "wrong checksum far from the plugin",
            rock_with(Member {
                crc: 1,
                ..stored("README", b"x")
            }),
            "ARCHIVE_CORRUPT",
        ),
        (
            "wrong checksum, deflated",
            rock_with(Member {
                crc: 1,
                ..deflated.clone()
            }),
            "ARCHIVE_CORRUPT",
        ),
        (
            "less than it says",
            rock_with(Member {
                size: 10_001,
                ..deflated.clone()
            }),
            "ARCHIVE_CORRUPT",
        ),
        (
            "more than it says",
            rock_with(Member {
                size: 10,
                ..deflated.clone()
            }),
            "ARCHIVE_CORRUPT",
        ),
        ("cut short", rock_with(truncated), "ARCHIVE_CORRUPT"),
        (
            "two names",
            rock_with(Member {
                local_name: Some(b"lua/x.lua".to_vec()),
                ..in_plugin("a.lua")
            }),
            "ARCHIVE_CORRUPT",
        ),
        (
            "overlap",
            rock_with(Member {
                offset: Some(0),
                ..in_plugin("handler.lua")
            }),
            "ARCHIVE_CORRUPT",
        ),
        (
            "an entry in the list",
            rock_with(Member {
                offset: Some(valid_rock.len() as u32 + 20),
                ..in_plugin("a")
            }),
            "ARCHIVE_CORRUPT",
        ),
        (
            "unknown method",
            rock_with(Member {
                method: 99,
                ..in_plugin("a.lua")
            }),
            "ARCHIVE_CORRUPT",
        ),
        (
            "encrypted",
            rock_with(Member {
                flags: 1,
                ..in_plugin("a.lua")
            }),
            "ARCHIVE_ENCRYPTED",
        ),
        (
            "4 GB by its own word",
            rock_with(Member {
                size: u32::MAX - 1,
                ..deflated.clone()
            }),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "zip64",
            rock_with(Member {
                size: u32::MAX,
                ..deflated
            }),
            "ARCHIVE_TOO_LARGE",
        ),
    ]);
}

#[test]
fn compiled_code_is_rejected() {
    assert_all_rejected(vec![
        (
            "a library",
            rock_with(in_plugin("a.so")),
            "NATIVE_NOT_ALLOWED",
        ),
        (
            "a library beside",
            rock_with(stored("lib/probe.so", b"x")),
            "NATIVE_NOT_ALLOWED",
        ),
        (
            "bytecode",
            rock_with(stored(&format!("{ROOT}a.lua"), b"\x1bLJ")),
            "BYTECODE_NOT_ALLOWED",
        ),
    ]);
}

#[test]
fn damaged_empty_and_nested_zips_are_rejected() {
    let valid_rock = zip(&probe_members(ROOT));
    let doubly_nested = zip(&[stored(
        "inner.zip",
        &zip(&[stored("third.zip", &valid_rock)]),
    )]);

    assert_all_rejected(vec![
        (
            "data after the end",
            [&valid_rock[..], b"#!/bin/sh"].concat(),
            "ARCHIVE_CORRUPT",
        ),
        (
            "without its end",
            valid_rock[..valid_rock.len() - END_RECORD_LEN].to_vec(),
            "ARCHIVE_TRUNCATED",
        ),
        (
            "half of it",
            valid_rock[..valid_rock.len() / 2].to_vec(),
            "ARCHIVE_TRUNCATED",
        ),
        (
            "a list that is elsewhere",
            // A zip's last six bytes are the offset of the list, and the length of the comment.
            [&valid_rock[..valid_rock.len() - 6], &[1, 0, 0, 0, 0, 0]].concat(),
            "ARCHIVE_CORRUPT",
        ),
        ("empty", zip(&[]), "NO_PLUGIN_FOUND"),
        (
            "an archive in an archive in an archive",
            doubly_nested,
            "ARCHIVE_NESTED",
        ),
        (
            "two archives",
            zip(&[stored("a.zip", &valid_rock), stored("b.zip", &valid_rock)]),
            "NO_PLUGIN_FOUND",
        ),
        (
            "a bad archive inside",
            zip(&[stored("a.zip", &valid_rock[..100])]),
            "ARCHIVE_TRUNCATED",
        ),
        (
            "an evil archive inside",
            zip(&[stored("a.tar.gz", &Tar::probe().file(b"../x", b"").tgz())]),
            "PATH_ESCAPE",
        ),
        (
            "65 535 entries",
            zip(&(0..65_535)
                .map(|n| stored(&n.to_string(), b""))
                .collect::<Vec<_>>()),
            "TOO_MANY_ENTRIES",
        ),
    ]);
}

/// Flips every byte of a small rock. Each result must be rejected or give the same release, without
/// a panic.
#[test]
fn no_flipped_byte_gives_another_release() {
    let valid_rock = zip(&probe_members(ROOT));
    let digest = load_bytes("probe.rock", &valid_rock, &LoadOptions::default())
        .unwrap()
        .digest();
    for at in 0..valid_rock.len() {
        let mut bytes = valid_rock.clone();
        bytes[at] ^= 0x20;
        if let Ok(package) = load_bytes("probe.rock", &bytes, &LoadOptions::default()) {
            assert_eq!(package.digest(), digest, "byte {at}");
        }
    }
}

/// LuaRocks writes different flags in the list and at the entry, permissions without a type, and a
/// descriptor after each entry although no flag announces it.
#[test]
fn rocks_written_by_luarocks_are_accepted() {
    let mut member = Member::deflated(format!("{ROOT}handler.lua").as_bytes(), b"return {}");
    member.mode = 0o755;
    let mut bytes = zip(&[member.clone()]);
    let local_flags_offset = 6;
    bytes[local_flags_offset] = 4;

    // Insert a descriptor before the list, and move the list's offset in the end record.
    let list = bytes.len() - END_RECORD_LEN - LIST_ENTRY_LEN - member.name.len();
    let descriptor = [b"PK\x07\x08", &[0; 12][..]].concat();
    bytes.splice(list..list, descriptor.iter().copied());
    let offset_field = bytes.len() - 6;
    bytes[offset_field..offset_field + 4]
        .copy_from_slice(&((list + descriptor.len()) as u32).to_le_bytes());

    let package = load_bytes("probe-1.0-1.all.rock", &bytes, &LoadOptions::default()).unwrap();
    assert_eq!(package.plugin.as_str(), "probe");
    assert_eq!(package.version, "1.0");
}
