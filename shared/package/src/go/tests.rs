//! Packs fake executables. The sources come with a dump file, so nothing is run.

use proptest::prelude::*;

use super::*;
use crate::LoadOptions;

// The machine field of an ELF header.
const AMD64: u8 = 0x3e;
const ARM64: u8 = 0xb7;

/// An ELF header, the marker of go-pdk, and `size` bytes of filler.
fn executable(machine: u8, size: usize) -> Vec<u8> {
    let mut bytes = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0?\0 kong-prefix ".to_vec();
    bytes[18] = machine;
    bytes.resize(bytes.len() + size, 7);
    bytes
}

fn dump(name: &str) -> Vec<u8> {
    let text = format!(
        r#"{{"Plugins":[{{"Name":"{name}","Version":"1.2.0","Priority":5,"Schema":{{}}}}]}}"#
    );
    Dump::parse(text.as_bytes()).unwrap().to_bytes()
}

fn package(size: usize) -> Package {
    let files = [
        (DUMP_FILE, dump("x")),
        ("linux-amd64/x", executable(AMD64, size)),
        ("linux-arm64/x", executable(ARM64, 3)),
    ];
    Package::new(
        PluginName::parse("x").unwrap(),
        files.map(|(path, bytes)| (path.to_owned(), bytes)).into(),
    )
    .unwrap()
}

fn load_files(files: &[(&str, Vec<u8>)]) -> Result<Option<Package>, Fault> {
    let dir = tempfile::tempdir().unwrap();
    for (path, bytes) in files {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    Ok(load(dir.path(), &LoadOptions::default())?.map(|loaded| loaded.package))
}

proptest! {
    #[test]
    fn an_outline_has_the_digest_but_not_the_executables(size in 0..3_000usize) {
        let package = package(size);
        let artifact = package.to_artifact();
        let outline = Package::outline(&artifact[..]).unwrap();
        prop_assert_eq!(outline.digest(), package.digest());
        prop_assert_eq!(outline.file("linux-amd64/x"), Some(&[][..]));
        prop_assert_eq!(Package::from_artifact(&artifact).unwrap(), package);
    }
}

#[test]
fn only_the_canonical_bytes_have_the_digest() {
    let package = package(600);
    let mut bytes = package.to_artifact();
    let is_same =
        |bytes: &[u8]| Package::outline(bytes).is_ok_and(|read| read.digest() == package.digest());
    for at in 0..bytes.len() {
        assert!(!is_same(&bytes[..at]), "cut at {at}");
        bytes[at] ^= 1;
        assert!(!is_same(&bytes), "byte {at}");
        bytes[at] ^= 1;
    }
    assert!(is_same(&bytes));
    assert!(!is_same(&[&bytes[..], &[0]].concat()));
}

#[test]
fn the_archive_of_a_release_gives_the_same_release() {
    let package = package(10);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, write_archive(&package).unwrap()).unwrap();
    assert_eq!(
        load(file.path(), &LoadOptions::default())
            .unwrap()
            .unwrap()
            .package,
        package
    );
    assert_eq!(package.version, "1.2.0");
    assert_eq!(package.architectures(), Architecture::ALL);
}

#[test]
fn the_header_decides_the_architecture_and_other_programs_are_left_out() {
    let program_without_marker = executable(AMD64, 0)[..HEAD_LEN].to_vec();
    // Each file's name claims the other architecture.
    let files = [
        (DUMP_FILE, dump("x")),
        ("dist/a/x_linux_arm64", executable(AMD64, 10)),
        ("x-linux-amd64", executable(ARM64, 3)),
        ("tool", program_without_marker.clone()),
    ];
    assert_eq!(load_files(&files).unwrap(), Some(package(10)));
    assert_eq!(
        load_files(&[("tool", program_without_marker)]).unwrap(),
        None
    );
}

#[test]
fn sources_that_give_no_release_say_why() {
    let mac = [&[0xcf, 0xfa, 0xed, 0xfe][..], &executable(0, 0)].concat();
    let error_for = |files: &[(&str, Vec<u8>)]| load_files(files).unwrap_err();

    let sources = error_for(&[("main.go", Vec::new())]);
    assert_eq!(sources.code, Code::NO_PLUGIN_FOUND, "{sources:?}");
    assert!(sources.hint.contains("go build"), "{sources:?}");
    assert!(error_for(&[("x", mac)]).message.contains("macOS"));
    assert_eq!(
        error_for(&[("x", executable(AMD64, 1)), ("y", executable(AMD64, 2))]).code,
        Code::MULTIPLE_PLUGINS
    );
    assert_eq!(
        error_for(&[("x", executable(AMD64, 1)), ("a/x", executable(AMD64, 2))]).code,
        Code::PLUGIN_TWICE
    );
}

#[test]
fn names_lose_their_version_and_platform() {
    for (file, plugin) in [
        ("my-auth", "my-auth"),
        ("a/my-auth_1.2.0_linux_amd64", "my-auth"),
        ("my-auth-v1.2.0-linux-x86_64", "my-auth"),
        ("my-auth.linux.arm64", "my-auth"),
        ("go-linux-tools", "go-linux-tools"),
        ("auth-v2", "auth-v2"),
        ("base-64", "base-64"),
    ] {
        assert_eq!(find::stem(file), plugin);
    }
}
