//! Property: the same sources always give the same release, in whatever form they are packed.

use std::collections::BTreeMap;
use std::io::{Cursor, Write as _};

use kctl_package::{LoadOptions, NoEvaluator, Package, hash_tree, load};
use proptest::prelude::*;
use zip::write::{SimpleFileOptions, ZipWriter};

use crate::fixtures::{load_bytes, write_tree};

fn is_compiled(bytes: &[u8]) -> bool {
    bytes.starts_with(b"\x1bL") || bytes.starts_with(b"\x7fELF")
}

fn contents() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        "[ -~\n]{0,300}".prop_map(String::into_bytes),
        prop::collection::vec(any::<u8>(), 0..2000)
            .prop_filter("neither bytecode nor a library", |bytes| !is_compiled(
                bytes
            )),
    ]
}

/// Files of a plugin; names in lower case, and no file where a directory is needed.
fn sources() -> impl Strategy<Value = BTreeMap<String, Vec<u8>>> {
    let path = "([a-z][a-z0-9 _-]{0,12}/){0,3}[a-z0-9_]{1,20}\\.(lua|json|x)";
    (
        prop::collection::btree_map(path, contents(), 0..12),
        contents(),
    )
        .prop_map(|(mut files, handler)| {
            files.insert("handler.lua".into(), handler);
            files
        })
}

fn as_zip(prefix: &str, files: &BTreeMap<String, Vec<u8>>) -> Vec<u8> {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    for (path, bytes) in files {
        zip.start_file(
            format!("{prefix}{path}"),
            SimpleFileOptions::default().unix_permissions(0o644),
        )
        .unwrap();
        zip.write_all(bytes).unwrap();
    }
    zip.finish().unwrap().into_inner()
}

fn as_tgz(prefix: &str, files: &BTreeMap<String, Vec<u8>>) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_mtime(1_700_000_000);
        header.set_uid(1000);
        header.set_size(bytes.len() as u64);
        tar.append_data(&mut header, format!("{prefix}{path}"), bytes.as_slice())
            .unwrap();
    }
    crate::fixtures::gz(&tar.into_inner().unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(64)
    })]

    #[test]
    fn directory_rock_tar_and_artifact_have_the_same_digest(files in sources()) {
        // A directory gives a release with exactly these files.
        let dir = tempfile::tempdir().unwrap();
        let list: Vec<_> = files
            .iter()
            .map(|(path, bytes)| (format!("kong/plugins/probe/{path}"), bytes.clone()))
            .collect();
        write_tree(dir.path(), &list);
        let options = LoadOptions::default();
        let package = load(dir.path(), &options, &NoEvaluator).unwrap();
        let digest = package.digest();
        prop_assert_eq!(package.files.len(), files.len());
        prop_assert!(package.files.iter().all(|f| files.get(&f.entry.path) == Some(&f.bytes)));

        // A rock and a tar give the same release.
        let rock_bytes = as_zip("lua/kong/plugins/probe/", &files);
        let rock = load_bytes("p-1-1.all.rock", &rock_bytes, &options).unwrap();
        prop_assert_eq!(rock.digest(), digest);
        let tgz_bytes = as_tgz("probe-1.0/kong/plugins/probe/", &files);
        let tgz = load_bytes("p.tar.gz", &tgz_bytes, &options).unwrap();
        prop_assert_eq!(tgz.digest(), digest);

        // All three have the same artifact, which can be read back.
        let artifact = package.to_artifact();
        prop_assert_eq!(&artifact, &rock.to_artifact());
        prop_assert_eq!(&artifact, &tgz.to_artifact());
        let read_back = Package::from_artifact(&artifact).unwrap();
        prop_assert_eq!(&read_back.files, &package.files);
        prop_assert_eq!(read_back.digest(), digest);

        // Hashing the files on disk gives the same digest.
        let plugin_dir = dir.path().join("kong/plugins/probe");
        let (digest_on_disk, entries) = hash_tree(&plugin_dir, &package.plugin).unwrap();
        prop_assert_eq!(digest_on_disk, digest);
        prop_assert_eq!(entries.len(), files.len());
    }

    #[test]
    fn no_input_causes_a_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..4096),
        magic in 0..4usize,
    ) {
        // Without a signature, or with that of a zip, a gzip or an empty zip.
        let head: &[u8] =
            [&b""[..], b"PK\x03\x04", b"\x1f\x8b\x08\0\0\0\0\0\0\x03", b"PK\x05\x06"][magic];
        let bytes = [head, &bytes].concat();
        prop_assert!(load_bytes("p", &bytes, &LoadOptions::default()).is_err());
        prop_assert!(Package::from_artifact(&bytes).is_err());
    }
}
