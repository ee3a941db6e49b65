//! Writes a small backup, and reads, damages and restores it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures_util::{FutureExt as _, TryStreamExt as _};
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_raft::StateAtIndex;
use kctl_state::state::ClusterState;
use kctl_state::state::members::MemberAddress;
use kctl_state::state::model::Release;

use super::read::inspect;
use super::restore::{RestoreOptions, restore};
use super::write::Writer;
use super::*;

fn package() -> Package {
    let file = |name: &str, text: &str| (name.to_owned(), text.as_bytes().to_vec());
    let files = vec![
        file(
            "handler.lua",
            "return { PRIORITY = 1, VERSION = \"1.0.0\" }",
        ),
        file("schema.lua", "return { name = \"golden\", fields = {} }"),
    ];
    Package::new("golden".parse().unwrap(), files).unwrap()
}

/// A backup of one release, at index 40 of epoch 3.
fn write_backup(dir: &Path) -> PathBuf {
    let package = package();
    let release = Release {
        plugin: package.plugin.clone(),
        version: "1.0.0".into(),
        digest: package.digest(),
        files: package.files.iter().map(|f| f.entry.clone()).collect(),
        registered_at: Timestamp(7),
        retained: true,
        provisional: false,
        signatures: Default::default(),
        origin: None,
        libraries: Vec::new(),
        extras: Vec::new(),
        nginx: Vec::new(),
    };
    let state = ClusterState {
        epoch: 3,
        generation: 30,
        releases: BTreeMap::from([(release.digest, release)]),
        ..ClusterState::default()
    };
    let (mut writer, mut bytes) =
        Writer::begin(&StateAtIndex { index: 40, state }, Timestamp(9)).unwrap();
    let pieces = writer
        .stream_artifact(package.digest(), package.to_artifact().into())
        .try_collect::<Vec<_>>();
    bytes.extend(pieces.now_or_never().unwrap().unwrap().concat());
    bytes.extend(writer.end().unwrap());
    let path = dir.join("backup");
    std::fs::write(&path, bytes).unwrap();
    path
}

fn options(dir: &Path) -> RestoreOptions {
    let members = BTreeMap::from([(5, MemberAddress::default())]);
    RestoreOptions {
        id: 5,
        data_dir: dir.join("data"),
        members,
        epoch: None,
    }
}

#[test]
fn a_backup_can_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let backup = inspect(&write_backup(dir.path())).unwrap();
    assert_eq!(backup.manifest.epoch, 3);
    assert_eq!(backup.manifest.index, 40);
    assert_eq!(backup.manifest.parts.len(), 2);
    assert_eq!(backup.state.releases.len(), 1);
}

#[test]
fn a_changed_or_truncated_backup_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_backup(dir.path());
    let bytes = std::fs::read(&path).unwrap();
    let assert_rejected = |changed: &[u8], case: &str| {
        std::fs::write(&path, changed).unwrap();
        let fault = restore(&path, &options(dir.path())).unwrap_err();
        let expected_codes = ["BACKUP_DAMAGED", "BACKUP_INVALID", "BACKUP_FORMAT"];
        assert!(
            expected_codes.contains(&fault.code.as_str()),
            "{case}: {fault}"
        );
        assert!(!dir.path().join("data").exists(), "{case}");
        assert_eq!(
            std::fs::read_dir(dir.path()).unwrap().count(),
            1,
            "{case}: something was left"
        );
    };

    // A tar file ends with two empty blocks of 512 bytes.
    let content_len = bytes.len() - 1024;
    for cut in (0..content_len).step_by(512) {
        assert_rejected(&bytes[..cut], &format!("cut at {cut}"));
    }
    // Padding has no content, and owner and time in tar headers are ignored. Checksums cover
    // everything that is read.
    for at in (0..content_len).step_by(97).filter(|at| bytes[*at] != 0) {
        let mut changed = bytes.clone();
        changed[at] ^= 0x01;
        assert_rejected(&changed, &format!("flipped at {at}"));
    }
    assert_rejected(&[&bytes[..], &[1; 512]].concat(), "more behind its end");
    assert_rejected(b"not a tar at all", "foreign");
    assert_rejected(&package().to_artifact(), "another tar");
}

#[test]
fn a_restore_needs_an_empty_directory_and_a_new_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_backup(dir.path());
    let fault = restore(
        &path,
        &RestoreOptions {
            epoch: Some(3),
            ..options(dir.path())
        },
    )
    .unwrap_err();
    assert_eq!(fault.code, Code::EPOCH_USED);

    let summary = restore(&path, &options(dir.path())).unwrap();
    assert!(summary.epoch > 3);
    assert_eq!(summary.former_epoch, 3);
    assert!(summary.index > 40);
    let artifacts = dir.path().join("data/artifacts").read_dir().unwrap();
    assert_eq!(artifacts.count(), 1);

    assert_eq!(
        restore(&path, &options(dir.path())).unwrap_err().code,
        Code::RESTORE_NOT_EMPTY
    );
}
