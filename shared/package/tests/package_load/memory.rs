//! Decompression bombs are rejected with little memory. Each is loaded in its own process, which
//! reports its peak memory at its end.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;
use kctl_package::{LoadOptions, NoEvaluator, Package, load};

use crate::fixtures::{Header, Member, Tar, gz, zeros_gz, zip};

/// Environment variable with the file that the child process loads.
const CHILD_INPUT: &str = "KCTL_PACKAGE_PROBE";
const LIMIT_KIB: u64 = 64 * 1024;

fn peak_memory_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find_map(|l| l.strip_prefix("VmHWM:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Loads the file in a child process. Returns the error code or `OK`, and the peak memory in KiB.
fn load_in_child(path: &Path) -> (String, u64) {
    let test_executable = std::env::current_exe().unwrap();
    let child = Command::new(test_executable)
        .args([
            "--exact",
            "memory::bombs_are_refused_in_little_memory",
            "--nocapture",
        ])
        .env(CHILD_INPUT, path)
        .output()
        .unwrap();
    let out = String::from_utf8_lossy(&child.stdout).into_owned();
    let line = out
        .lines()
        .find_map(|l| l.split_once("probe: "))
        .unwrap_or_else(|| panic!("{out}"))
        .1;
    let (code, kib) = line.split_once(' ').unwrap();
    (code.to_owned(), kib.parse().unwrap())
}

fn load_and_print_peak(path: &Path) {
    let code = match load(path, &LoadOptions::default(), &NoEvaluator) {
        Ok(package) => {
            let artifact = package.to_artifact();
            drop(package);
            Package::from_artifact(&artifact).map_or_else(|e| e.code.to_string(), |_| "OK".into())
        }
        Err(e) => e.code.into(),
    };
    println!("\nprobe: {code} {}", peak_memory_kib());
}

/// Entries without content, a million of them. Their names repeat only after the limit of entries.
fn a_million_entries() -> Vec<u8> {
    let mut out = GzEncoder::new(Vec::new(), Compression::fast());
    for n in 0..50_000 {
        out.write_all(&Header::file(format!("{n}").as_bytes(), 0).bytes())
            .unwrap();
    }
    let end_of_archive = gz(&[0; 1024]);
    [out.finish().unwrap().repeat(20), end_of_archive].concat()
}

/// Bytes that neither compress nor repeat, from a xorshift generator.
fn noise(len: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    (0..len)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state as u8 | 0x80
        })
        .collect()
}

/// An archive that fills the budgets for the plugin's files and for other Lua, except for one byte.
fn largest_allowed_archive() -> Vec<u8> {
    let content = noise(4 << 20);
    let mut tar = Tar::default().file(b"kong/plugins/probe/handler.lua", b"");
    for (name, bytes) in [
        ("a", &content[..]),
        ("b", &content[..]),
        ("c", &content[..content.len() - 1]),
    ] {
        tar = tar
            .file(format!("kong/plugins/probe/{name}.lua").as_bytes(), bytes)
            .file(format!("lib/{name}.lua").as_bytes(), bytes);
    }
    tar.tgz()
}

/// Two files of 100 MiB outside the plugin. Only together do they exceed the limit of 128 MiB.
fn large_foreign_files() -> Vec<u8> {
    let first_header = Header::file(b"docs/movie", 100 << 20).bytes();
    let second_header = Header::file(b"docs/more", 100 << 20).bytes();
    [
        gz(&first_header),
        zeros_gz(64),
        gz(&vec![0; 36 << 20]),
        gz(&second_header),
        zeros_gz(128),
    ]
    .concat()
}

/// Fewer files than the limit of entries, but each implies 121 directories.
fn deep_directories() -> Vec<u8> {
    let mut tar = Tar::default();
    for n in 0..18_000 {
        let path = format!("{n}/{}x.lua", "a/".repeat(120));
        tar = tar.pax("path", path.as_bytes()).file(b"x", b"");
    }
    tar.tgz()
}

/// A zip whose 2,000 entries all point at the same 20 MiB.
fn overlapping_entries() -> Vec<u8> {
    let first_entry = Member::deflated(b"0", &vec![0; 20 << 20]);
    let mut members = vec![first_entry.clone()];
    members.extend((1..2000).map(|n| Member {
        offset: Some(0),
        data: vec![],
        name: n.to_string().into_bytes(),
        ..first_entry.clone()
    }));
    zip(&members)
}

/// A handler and 40 rockspecs, each of which copies a long constant 60,000 times.
fn often_copied_constants() -> Vec<u8> {
    let constants = format!("local a='{}'\n{}", "x".repeat(250), "b=a ".repeat(60_000));
    let mut tar = Tar::default();
    for n in 0..40 {
        tar = tar.file(format!("w/{n}.rockspec").as_bytes(), constants.as_bytes());
    }
    tar.file(b"w/handler.lua", constants.as_bytes()).tgz()
}

/// The items of a list cost the parser of Lua the most memory.
fn densest_handler() -> Vec<u8> {
    let handler = format!("return {{ {} }}", "1,".repeat(1 << 20));
    Tar::default()
        .file(b"w/handler.lua", handler.as_bytes())
        .tgz()
}

/// Each case has a description, an archive, and the expected error code or `OK`.
fn bombs() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let huge_file_header = Header::file(b"kong/plugins/probe/handler.lua", 10 << 30).bytes();
    let inner_bomb = [gz(&huge_file_header), zeros_gz(3 << 10)].concat();
    vec![
        (
            "10 GB of zeros",
            [gz(&huge_file_header), zeros_gz(10 << 10)].concat(),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "large files beside the plugin",
            large_foreign_files(),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "a bomb in an archive",
            Tar::default().file(b"inner.tar.gz", &inner_bomb).tgz(),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "an archive inside that is too large",
            Tar::default().file(b"i.tar.gz", &noise(9 << 20)).tgz(),
            "ARCHIVE_TOO_LARGE",
        ),
        ("a million entries", a_million_entries(), "TOO_MANY_ENTRIES"),
        (
            "directories without end",
            deep_directories(),
            "TOO_MANY_ENTRIES",
        ),
        (
            "a zip of 4 GB",
            zip(&[
                Member::deflated(b"kong/plugins/probe/handler.lua", &vec![0; 100 << 20]),
                Member {
                    size: u32::MAX - 1,
                    ..Member::stored(b"x", b"")
                },
            ]),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "overlapping entries",
            overlapping_entries(),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            "constants that are used often",
            often_copied_constants(),
            "OK",
        ),
        (
            "a handler with a token in each byte",
            densest_handler(),
            "OK",
        ),
        (
            "the largest allowed archive",
            largest_allowed_archive(),
            "OK",
        ),
    ]
}

#[test]
fn bombs_are_refused_in_little_memory() {
    // The test starts itself again for each archive. This is the child's part.
    if let Some(path) = std::env::var_os(CHILD_INPUT) {
        return load_and_print_peak(Path::new(&path));
    }

    let dir = tempfile::tempdir().unwrap();
    for (case, bytes, code) in bombs() {
        let path = dir.path().join("bomb.tar.gz");
        std::fs::write(&path, bytes).unwrap();
        let (actual_code, kib) = load_in_child(&path);
        eprintln!("{case}: {actual_code}, {kib} KiB");
        assert_eq!(actual_code, code, "{case}");
        assert!(kib < LIMIT_KIB, "{case}: {kib} KiB");
    }
}
