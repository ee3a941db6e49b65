//! A bundle: a static rocks server and its lock in one tar, for machines without a network.
//!
//! ```text
//! kctl.lock
//! manifest, manifest-5.1, manifest-5.1.json
//! a-1.0-1.src.rock
//! manifests/USER/      copies of that user's rocks, with their own manifests
//! ```

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write as _};

use flate2::bufread::MultiGzDecoder;
use kctl_package::rock;

use crate::{Lock, MANIFESTS, RockFile, ServerManifest};

pub const LOCK: &str = "kctl.lock";
/// Bytes that a bundle may unpack to.
const MAX_UNPACKED: u64 = 256 << 20;

/// File name → content.
pub type BundleFiles = BTreeMap<String, Vec<u8>>;

/// Writes a tar of the rocks, their manifests and their lock. The same input gives the same bytes.
///
/// # Errors
/// None in practice: it writes to memory.
pub fn write(lock: &Lock, mut files: BundleFiles, gzip: bool) -> io::Result<Vec<u8>> {
    // LuaRocks looks for `USER/NAME` only in the directory of that user.
    let namespaces = group_by_user(lock, &files);
    add_manifests(&mut files)?;
    for (user, mut user_files) in namespaces {
        add_manifests(&mut user_files)?;
        files.extend(
            user_files
                .into_iter()
                .map(|(name, bytes)| (format!("manifests/{user}/{name}"), bytes)),
        );
    }
    files.insert(LOCK.into(), lock.to_toml().into_bytes());

    let tar = rock::tar(
        files
            .iter()
            .map(|(name, bytes)| (name.clone(), bytes.as_slice())),
        Vec::new(),
    )?;
    if !gzip {
        return Ok(tar);
    }

    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(&tar)?;
    encoder.finish()
}

/// Copies the files of the rocks that the lock has as `USER/NAME`.
fn group_by_user<'a>(lock: &'a Lock, files: &BundleFiles) -> BTreeMap<&'a str, BundleFiles> {
    let mut namespaces: BTreeMap<&str, BundleFiles> = BTreeMap::new();
    for rock in &lock.rocks {
        if let Some(user) = &rock.namespace
            && let Some(bytes) = files.get(&rock.file)
        {
            namespaces
                .entry(user)
                .or_default()
                .insert(rock.file.clone(), bytes.clone());
        }
    }
    namespaces
}

fn add_manifests(files: &mut BundleFiles) -> io::Result<()> {
    let mut manifest = ServerManifest::default();
    for rock_file in files.keys().filter_map(|name| RockFile::parse(name)) {
        manifest.add(&rock_file);
    }
    // Write no zipped manifest: if a user later runs `luarocks-admin make_manifest` on the unpacked
    // bundle, that one would be out of date.
    for name in MANIFESTS.into_iter().filter(|name| !name.ends_with(".zip")) {
        files.insert(name.into(), manifest.write(name)?);
    }
    Ok(())
}

/// Reads the lock and the rocks of a bundle. `None` for any other file, such as the archive of a
/// plugin.
///
/// # Errors
/// The bundle is damaged.
pub fn read(mut input: impl BufRead) -> io::Result<Option<BundleFiles>> {
    let is_gzip = input.fill_buf()?.starts_with(&[0x1f, 0x8b]);
    let input: Box<dyn Read> = if is_gzip {
        Box::new(MultiGzDecoder::new(input))
    } else {
        Box::new(input)
    };

    let mut files = BundleFiles::new();
    match read_entries(input.take(MAX_UNPACKED), &mut files) {
        Ok(()) if is_bundle(&files) => Ok(Some(files)),
        Err(error) if is_start_of_bundle(&files) => Err(error),
        _ => Ok(None),
    }
}

/// A plugin's repository may have a lock too, but no manifest.
fn is_bundle(files: &BundleFiles) -> bool {
    files.contains_key(LOCK) && MANIFESTS.iter().any(|name| files.contains_key(*name))
}

/// Whether the files that came before an error show that this is a bundle, though a damaged one.
fn is_start_of_bundle(files: &BundleFiles) -> bool {
    files.contains_key(LOCK) && files.keys().any(|name| name.ends_with(".rock"))
}

/// Keeps only the lock, manifests and rocks at the top of the tar. Their names have no `/`, so none
/// can lead out of a directory.
fn read_entries(input: impl Read, files: &mut BundleFiles) -> io::Result<()> {
    for entry in tar::Archive::new(input).entries()? {
        let mut entry = entry?;
        let name = String::from_utf8_lossy(&entry.path_bytes())
            .trim_start_matches("./")
            .to_owned();
        let is_known =
            name == LOCK || MANIFESTS.contains(&name.as_str()) || RockFile::parse(&name).is_some();
        if is_known && entry.header().entry_type().is_file() {
            entry.read_to_end(files.entry(name).or_default())?;
        }
    }
    Ok(())
}
