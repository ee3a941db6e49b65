//! The artifact: the canonical tar of a release.
//!
//! It is a plain ustar archive: first the plugin's files in the release's order, each as
//! `kong/plugins/NAME/PATH`, then the extra modules, each by its path in a Lua root, then two empty
//! blocks. Every entry is a regular file of mode 0644 with owner and time zero. There are no
//! directories, no extensions and no compression. The same files give the same bytes on every
//! machine and in every version. The reader rejects anything else that a tar could contain.

use std::io::{self, Read, Write};

use ::tar::{EntryType, Header};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use super::error::packing_error;
use super::layout::ArtifactFiles;
use super::limits::{MAX_FILES, MAX_TOTAL_BYTES};
use super::tree::Tree;
use super::{Package, archive, go, layout, tar};

pub(super) const BLOCK: usize = 512;
/// A ustar header holds a path in two fields of these sizes.
const NAME_FIELD_LEN: usize = 100;
const PREFIX_FIELD_LEN: usize = 155;
/// The largest artifact of a release in Lua: its content, with a header and padding for each file.
const MAX_LUA_ARTIFACT_BYTES: u64 = MAX_TOTAL_BYTES + (MAX_FILES as u64 + 2) * 2 * BLOCK as u64;

/// Gets each executable of an artifact while it is read, with its path in the release.
pub type ExecutableSink<'a> = &'a mut dyn FnMut(&str, &mut dyn Read) -> Result<(), Fault>;

/// (prefix, name) as a ustar header holds a path, or `None` if it cannot.
pub(super) fn split_ustar_path(path: &str) -> Option<(&str, &str)> {
    if path.len() <= NAME_FIELD_LEN {
        return Some(("", path));
    }
    let (at, _) = path
        .match_indices('/')
        .find(|(at, _)| path.len() - at - 1 <= NAME_FIELD_LEN)?;
    (at <= PREFIX_FIELD_LEN).then(|| (&path[..at], &path[at + 1..]))
}

/// The path in the artifact of one of the plugin's own files.
pub(super) fn full_path(plugin: &PluginName, path: &str) -> String {
    format!("kong/plugins/{plugin}/{path}")
}

/// The only header that a file may have; `None` if the path is too long.
pub(super) fn header(path: &str, size: u64) -> Option<Header> {
    let (prefix, name) = split_ustar_path(path)?;
    let mut header = Header::new_ustar();
    let ustar = header.as_ustar_mut()?;
    ustar.name[..name.len()].copy_from_slice(name.as_bytes());
    ustar.prefix[..prefix.len()].copy_from_slice(prefix.as_bytes());
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(size);
    header.set_cksum();
    Some(header)
}

/// Writes an artifact of files that are in its order: each with its path in a Lua root, its size
/// and its content.
pub(super) fn write(
    files: impl Iterator<Item = io::Result<(String, u64, impl Read)>>,
    out: &mut impl Write,
) -> io::Result<()> {
    for file in files {
        let (path, size, content) = file?;
        out.write_all(
            header(&path, size)
                .ok_or(io::ErrorKind::InvalidFilename)?
                .as_bytes(),
        )?;
        io::copy(&mut content.take(size), out)?;
        out.write_all(&[0; BLOCK][..padding(size)])?;
    }
    out.write_all(&[0; 2 * BLOCK])
}

/// The number of zeros after a file of this size.
pub(super) fn padding(size: u64) -> usize {
    (size.next_multiple_of(BLOCK as u64) - size) as usize
}

impl Package {
    /// The artifact; see the head of this file for its form.
    pub fn to_artifact(&self) -> Vec<u8> {
        let files = self.files.iter().chain(&self.extras);
        let size: usize = files
            .map(|file| BLOCK + file.bytes.len().next_multiple_of(BLOCK))
            .sum();
        let mut bytes = Vec::with_capacity(size + 2 * BLOCK);
        // Writing to a vector does not fail.
        let _ = self.write_artifact(&mut bytes);
        bytes
    }

    fn write_artifact(&self, out: &mut impl Write) -> io::Result<()> {
        write(
            self.installed_files()
                .map(|(path, bytes)| Ok((path, bytes.len() as u64, bytes))),
            out,
        )
    }

    /// Reads an artifact and checks everything again, because its source is not trusted. The
    /// version is the one in the code (see [`Package::version`]).
    ///
    /// # Errors
    /// `ARTIFACT_NOT_CANONICAL` for any byte that [`Package::to_artifact`] would not have written;
    /// else the codes of [`super::load`].
    pub fn from_artifact(bytes: &[u8]) -> Result<Self, Fault> {
        let mut executables = Vec::new();
        let mut package = Self::outline_with(bytes, &mut |path, content| {
            let mut bytes = Vec::new();
            content
                .read_to_end(&mut bytes)
                .map_err(|e| archive::read_error(&e, path))?;
            executables.push((path.to_owned(), bytes));
            Ok(())
        })?;

        // The outline has no content for its executables, so put that back.
        for (path, bytes) in executables {
            if let Some(file) = package
                .files
                .iter_mut()
                .find(|file| file.entry.path == path)
            {
                file.bytes = bytes;
            }
        }
        Ok(package)
    }

    /// Checks an artifact like [`Self::from_artifact`], and returns its *outline*: a package whose
    /// executables (of a plugin in Go) have a path, size and digest, but no content. So the memory
    /// does not grow with their size.
    ///
    /// # Errors
    /// As [`Self::from_artifact`].
    pub fn outline(artifact: impl Read) -> Result<Self, Fault> {
        Self::outline_with(artifact, &mut |_, _| Ok(()))
    }

    /// As [`Self::outline`], and passes each executable to `sink`. Its bytes are unchecked until
    /// this function succeeds.
    ///
    /// # Errors
    /// Also those of `sink`.
    pub fn outline_with(mut artifact: impl Read, sink: ExecutableSink<'_>) -> Result<Self, Fault> {
        let read_error = |e| archive::read_error(&e, "");

        // The first header tells whether the plugin is in Go or in Lua.
        let mut bytes = Vec::new();
        artifact
            .by_ref()
            .take(BLOCK as u64)
            .read_to_end(&mut bytes)
            .map_err(read_error)?;
        if let Some(plugin) = go::plugin_of_artifact(&bytes) {
            return go::read_artifact(plugin, &mut bytes.chain(artifact), sink);
        }

        artifact
            .take(MAX_LUA_ARTIFACT_BYTES)
            .read_to_end(&mut bytes)
            .map_err(read_error)?;
        Self::from_lua_artifact(&bytes)
    }

    fn from_lua_artifact(bytes: &[u8]) -> Result<Self, Fault> {
        if bytes.len() as u64 > MAX_LUA_ARTIFACT_BYTES {
            return Err(packing_error(
                Code::ARCHIVE_TOO_LARGE,
                "the artifact is larger than a release may be",
            ));
        }
        let mut tree = Tree::new();
        let mut rest = bytes;
        tar::read(&mut rest, &mut tree)?;
        let ArtifactFiles {
            plugin,
            files,
            extras,
        } = layout::split_artifact(tree)?;
        let package = Self::new(plugin, files)?;
        let package = if extras.is_empty() {
            package
        } else {
            package.with_extras(extras)?
        };

        // The artifact is canonical only if writing the package gives exactly the same bytes.
        let mut comparer = ComparingWriter { expected: bytes };
        if package.write_artifact(&mut comparer).is_ok() && comparer.expected.is_empty() {
            return Ok(package);
        }
        Err(not_canonical(OTHER_BYTES))
    }
}

pub(super) const OTHER_BYTES: &str = "its bytes are not the ones that kctl writes for these files";

pub(super) fn not_canonical(why: &str) -> Fault {
    Fault::new(
        Code::ARTIFACT_NOT_CANONICAL,
        format!("this is not the artifact of a release: {why}"),
    )
    .hint("pack the plugin again with kctl and upload that")
}

/// A writer that fails at the first byte that is not `expected`, so that comparing needs no second
/// copy.
struct ComparingWriter<'a> {
    expected: &'a [u8],
}

impl Write for ComparingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.expected = self
            .expected
            .strip_prefix(bytes)
            .ok_or(io::ErrorKind::InvalidData)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_shared::digest::Digest;

    fn package() -> Package {
        let files = vec![
            (
                "schema.lua".to_owned(),
                b"return { name = 'x', fields = {} }".to_vec(),
            ),
            (
                "handler.lua".to_owned(),
                b"return { VERSION = '1.2.0', PRIORITY = 1 }".to_vec(),
            ),
            (
                format!("{}/{}.lua", "d".repeat(90), "f".repeat(60)),
                vec![b'-'; 1000],
            ),
        ];
        Package::new(PluginName::parse("x").unwrap(), files).unwrap()
    }

    #[test]
    fn a_long_path_is_split_only_if_both_parts_fit() {
        let long = format!("{}/{}", "a".repeat(150), "b".repeat(100));
        assert_eq!(split_ustar_path(&long), Some((&long[..150], &long[151..])));
        for path in [
            format!("{}/{}", "a".repeat(160), "b"),
            format!("a/{}", "b".repeat(101)),
            "b".repeat(101),
        ] {
            assert_eq!(split_ustar_path(&path), None, "{path}");
        }
    }

    /// Stores identify artifacts by their digest and compare them bytewise, so this format must
    /// never change.
    #[test]
    fn the_bytes_are_pinned() {
        assert_eq!(
            Digest::of(&package().to_artifact()).to_string(),
            "sha256:1e8c3deb5b7bdecb17c79fbacb00ab2c66c5d05cb08c45ea862bf6ae06e9f331"
        );
    }

    #[test]
    fn artifacts_survive_a_round_trip() {
        let package = package();
        let bytes = package.to_artifact();
        assert_eq!(Package::from_artifact(&bytes).unwrap(), package);
        assert_eq!(package.version, "1.2.0");
        assert!(
            package
                .files
                .is_sorted_by(|a, b| a.entry.path < b.entry.path)
        );
    }

    #[test]
    fn other_tar_readers_can_read_it() {
        let package = package();
        let bytes = package.to_artifact();
        let mut archive = ::tar::Archive::new(bytes.as_slice());
        let paths: Vec<_> = archive
            .entries()
            .unwrap()
            .map(|e| e.unwrap().path().unwrap().into_owned())
            .collect();
        let expected: Vec<_> = package
            .files
            .iter()
            .map(|file| full_path(&package.plugin, &file.entry.path).into())
            .collect();
        assert_eq!(paths, expected as Vec<std::path::PathBuf>);
    }

    #[test]
    fn any_flipped_bit_is_found() {
        let package = package();
        let mut bytes = package.to_artifact();
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            if let Ok(other) = Package::from_artifact(&bytes) {
                assert_ne!(other.digest(), package.digest(), "byte {at}");
            }
            bytes[at] ^= 1;
        }
    }

    #[test]
    fn extra_and_missing_bytes_are_rejected() {
        let bytes = package().to_artifact();
        let code = |b: &[u8]| Package::from_artifact(b).unwrap_err().code;
        assert_eq!(
            code(&[&bytes[..], &[0; 512]].concat()),
            Code::ARTIFACT_NOT_CANONICAL
        );
        assert_eq!(code(&[&bytes[..], b"x"].concat()), Code::ARCHIVE_CORRUPT);
        assert_eq!(
            code(&bytes[..bytes.len() - 512]),
            Code::ARTIFACT_NOT_CANONICAL
        );
        assert_eq!(code(&bytes[..bytes.len() - 1024]), Code::ARCHIVE_TRUNCATED);
        assert_eq!(code(&[0; 1024]), Code::NO_PLUGIN_FOUND);
        assert_eq!(code(b""), Code::ARCHIVE_TRUNCATED);
    }
}
