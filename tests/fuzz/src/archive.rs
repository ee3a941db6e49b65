//! Reads the input as an archive of sources, and as an artifact.
//!
//! Few mutations of an archive survive its sizes and checksums. So the input can also be a listing,
//! which is packed first:
//!
//! ```text
//! === kong/plugins/guard/handler.lua
//! return {}
//! ```

use std::hint::black_box;

use kctl_package::{LoadOptions, Package, import, rock};

const TAR_BLOCK: usize = 512;

pub fn run(input: &[u8]) {
    match input.strip_prefix(b"=== ") {
        Some(listing) => read_listing(&String::from_utf8_lossy(listing)),
        None => read(&repair_tar_checksums(input)),
    }
}

fn read_listing(listing: &str) {
    let files = listing.split("\n=== ").map(|file| {
        let (path, content) = file.split_once('\n').unwrap_or((file, ""));
        (path.to_owned(), content.as_bytes())
    });
    let as_tar = rock::tar(files.clone(), Vec::new());
    let as_zip = rock::write_source_rock(&Vec::from_iter(
        files.map(|(path, content)| (path, content.to_vec())),
    ));
    for archive in [as_tar, as_zip].into_iter().flatten() {
        read(&archive);
    }
}

fn read(archive: &[u8]) {
    if let Ok(package) = Package::from_artifact(archive) {
        assert!(
            package.to_artifact() == archive,
            "a release has two artifacts"
        );
    }

    let options = LoadOptions {
        allow_native: true,
        ..LoadOptions::default()
    };
    if let Ok(imported) = import(archive, "guard-1.0-1.src.rock", &options) {
        let stored = Package::from_artifact(&imported.package.to_artifact()).unwrap();
        assert_eq!(stored.digest(), imported.package.digest());
        black_box(stored.migrations());
        black_box(stored.nginx_settings().ok());
    }
}

fn repair_tar_checksums(input: &[u8]) -> Vec<u8> {
    let mut archive = input.to_vec();
    for block in archive.as_chunks_mut::<TAR_BLOCK>().0 {
        let mut header = tar::Header::from_byte_slice(block).clone();
        let stored = header.cksum().ok();
        header.set_cksum();
        let is_header = header.as_ustar().is_some() || header.as_gnu().is_some();
        // A correct checksum keeps its spelling, which matters in an artifact.
        if is_header && header.cksum().ok() != stored {
            block.copy_from_slice(header.as_bytes());
        }
    }
    archive
}
