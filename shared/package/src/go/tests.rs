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
    Ok(load(dir.path(), &[], &LoadOptions::default())?.map(|loaded| loaded.package))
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
        load(file.path(), &[], &LoadOptions::default())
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
        ("gate_Linux_x86_64", "gate"),
        ("gate_linux_amd64_v1", "gate"),
        ("gate_linux_arm64_v8.0", "gate"),
        ("gate-v1.0.0-rc.1-linux-amd64", "gate"),
        ("gate-linux-amd64-1.0.0-SNAPSHOT-3f2a", "gate"),
        ("auth-v2-linux-amd64", "auth-v2"),
        ("go-linux-tools", "go-linux-tools"),
        ("auth-v2", "auth-v2"),
        ("base-64", "base-64"),
    ] {
        assert_eq!(file_name::stem(file), plugin);
    }
}

fn paths(package: &Package) -> Vec<&str> {
    package
        .files
        .iter()
        .map(|file| file.entry.path.as_str())
        .collect()
}

fn package_with_data() -> Package {
    let files = [
        (DUMP_FILE, dump("x")),
        (
            SERVER_FILE,
            b"priority = 9\nargs = ['-list=./hosts']\nfiles = ['pages']".to_vec(),
        ),
        (
            "x",
            [executable(AMD64, 0), b"open rules.txt".to_vec()].concat(),
        ),
        ("hosts", Vec::new()),
        ("main.go", Vec::new()),
        ("pages/403.html", Vec::new()),
        ("rules.txt", Vec::new()),
        ("signing.pem", Vec::new()),
    ];
    load_files(&files).unwrap().unwrap()
}

#[test]
fn named_data_files_are_packed_and_others_are_reported() {
    let package = package_with_data();
    assert_eq!(
        paths(&package),
        [
            DUMP_FILE,
            SERVER_FILE,
            "linux-amd64/hosts",
            "linux-amd64/pages/403.html",
            "linux-amd64/rules.txt",
            "linux-amd64/x"
        ]
    );
    assert_eq!(package.left_out, ["signing.pem"]);
    assert_eq!(Dump::of(&package).unwrap().priority(), Some(9));
}

#[test]
fn options_and_data_survive_the_artifact_and_the_archive() {
    let package = package_with_data();
    assert_eq!(
        Package::from_artifact(&package.to_artifact())
            .unwrap()
            .files,
        package.files
    );

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, write_archive(&package).unwrap()).unwrap();
    let loaded = load(file.path(), &[], &LoadOptions::default())
        .unwrap()
        .unwrap();
    assert_eq!(loaded.package.files, package.files);
}

#[test]
fn a_data_file_of_an_artifact_cannot_lead_out() {
    let mut package = package_with_data();
    package.files[2].entry.path = "linux-amd64/../../escape".into();
    let fault = Package::from_artifact(&package.to_artifact()).unwrap_err();
    assert_eq!(fault.code, Code::PATH_ESCAPE);
}

#[test]
fn invalid_server_options_are_rejected() {
    for text in [
        "arg = []",
        "args = ['--kong-prefix=/tmp']",
        "files = ['absent']",
    ] {
        let files = [
            (DUMP_FILE, dump("x")),
            (SERVER_FILE, text.into()),
            ("x", executable(AMD64, 0)),
        ];
        assert_eq!(
            load_files(&files).unwrap_err().code,
            Code::DECLARATION_INVALID,
            "{text}"
        );
    }
}

#[test]
fn old_forms_are_named() {
    let shared_object = [executable(AMD64, 0), b"go.link.pkghash.main".to_vec()].concat();
    let fault = load_files(&[("x.so", shared_object)]).unwrap_err();
    assert!(fault.message.contains("Kong 2.0"), "{fault:?}");

    let why = Dump::parse(br#"[{"Name": "x"}]"#).unwrap_err();
    assert!(why.contains("go-pdk 0.6"), "{why}");
}

#[test]
fn a_plugin_does_not_get_the_options_of_its_neighbour() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["gate", "seal"] {
        let folder = dir.path().join(name);
        std::fs::create_dir(&folder).unwrap();
        std::fs::write(folder.join(name), executable(AMD64, 0)).unwrap();
        std::fs::write(folder.join(DUMP_FILE), dump(name)).unwrap();
    }
    std::fs::write(dir.path().join("gate").join(SERVER_FILE), "priority = 9").unwrap();
    let options = LoadOptions {
        name: "seal".parse().ok(),
        ..LoadOptions::default()
    };

    let package = load(dir.path(), &[], &options).unwrap().unwrap().package;

    assert_eq!(paths(&package), [DUMP_FILE, "linux-amd64/seal"]);
}
