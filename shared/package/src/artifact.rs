//! The artifact: the canonical tar of a release.
//!
//! It is a plain ustar archive: first the plugin's files in the release's order, each as
//! `kong/plugins/NAME/PATH`, then its modules outside that directory, with paths such as
//! `resty/jwt.lua`, then two empty blocks. Every entry is a regular file of mode 0644 with owner
//! and time zero. There are no directories, no extensions and no compression. The same files give
//! the same bytes on every machine and in every version. The reader rejects anything else that a
//! tar could contain.

use std::io::{self, Read, Write};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::error::{
    OTHER_BYTES, file_too_large, no_plugin_error, not_canonical, packing_error, parse_plugin_name,
    read_error,
};
use super::go::ExecutableSink;
use super::limits::{MAX_FILES, MAX_TOTAL_BYTES};
use super::package::Package;
use super::path::plugin_of_entry_point;
use super::tree::{Body, Files, Node, Tree, link_in_plugin_error};
use super::ustar::{BLOCK, write_files};
use super::{go, path, tar};

/// The largest artifact of a release in Lua: its content, with a header and padding for each file.
const MAX_LUA_ARTIFACT_BYTES: u64 = MAX_TOTAL_BYTES + (MAX_FILES as u64 + 2) * 2 * BLOCK as u64;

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
        write_files(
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
        // `outline_with` streams the executables of a plugin in Go, and keeps none of their bytes.
        // Collect them on the way, and put them into the package afterwards.
        let mut executables = Vec::new();
        let mut package = Self::outline_with(bytes, &mut |path, content| {
            let mut bytes = Vec::new();
            content
                .read_to_end(&mut bytes)
                .map_err(|e| read_error(&e, path))?;
            executables.push((path.to_owned(), bytes));
            Ok(())
        })?;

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

    /// Checks an artifact like [`Self::from_artifact`], and returns a package whose executables (of
    /// a plugin in Go) have a path, size and digest, but no content. So the memory does not grow
    /// with their size.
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
        let no_entry = "";
        let to_fault = |e| read_error(&e, no_entry);

        // The first header tells whether the plugin is in Go or in Lua.
        let mut bytes = Vec::new();
        artifact
            .by_ref()
            .take(BLOCK as u64)
            .read_to_end(&mut bytes)
            .map_err(to_fault)?;
        if let Some(plugin) = go::plugin_of_artifact(&bytes) {
            return go::read_artifact(plugin, &mut bytes.chain(artifact), sink);
        }

        // `bytes` has one block already. So if this cuts the artifact short, `bytes` is longer than
        // the limit, and `from_lua_artifact` rejects it.
        artifact
            .take(MAX_LUA_ARTIFACT_BYTES)
            .read_to_end(&mut bytes)
            .map_err(to_fault)?;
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
        let package = package_of_tree(tree)?;

        // The artifact is canonical only if writing the package gives exactly the same bytes.
        let mut comparer = ComparingWriter { expected: bytes };
        if package.write_artifact(&mut comparer).is_ok() && comparer.expected.is_empty() {
            return Ok(package);
        }
        Err(not_canonical(OTHER_BYTES))
    }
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

/// Makes a package of an unpacked artifact: the files of its one `kong/plugins/NAME`, and the
/// modules outside that directory (`extras`).
fn package_of_tree(tree: Tree) -> Result<Package, Fault> {
    // The paths are sorted, so the handler and the schema of one plugin give adjacent names.
    let mut names: Vec<&str> = tree
        .nodes
        .keys()
        .filter_map(|path| plugin_of_entry_point(path))
        .collect();
    names.dedup();
    let plugin = match names.as_slice() {
        [] => {
            return Err(no_plugin_error(
                "it contains neither a handler.lua nor a schema.lua of a plugin",
            ));
        }
        [one] => parse_plugin_name(one)?,
        _ => return Err(not_canonical("it contains two plugins")),
    };

    let plugin_dir = format!("kong/plugins/{plugin}/");
    let mut files = Files::new();
    let mut extras = Files::new();
    for (file, node) in tree.nodes {
        match (node, file.strip_prefix(&plugin_dir)) {
            (Node::Directory, _) => {}
            (Node::Link, _) => return Err(link_in_plugin_error(&file)),
            (Node::File(Body::OverLimit(size)), _) => return Err(file_too_large(&file, size)),
            (Node::File(Body::Kept(bytes)), Some(rest)) => files.push((rest.to_owned(), bytes)),
            (Node::File(Body::Kept(bytes)), None) if path::module_stem(&file).is_some() => {
                extras.push((file, bytes))
            }
            _ => {
                return Err(not_canonical("it contains files that are not the plugin's"));
            }
        }
    }
    let package = Package::new(plugin, files)?;
    if extras.is_empty() {
        return Ok(package);
    }
    package.with_extras(extras)
}

#[cfg(test)]
mod tests {
    use kctl_protocol::name::PluginName;

    use super::*;
    use kctl_protocol::digest::Digest;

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
            .map(|file| path::full_path(&package.plugin, &file.entry.path).into())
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
