//! The digest of a release, from its list of files or from a tree on disk.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::name::PluginName;
use sha2::{Digest as _, Sha256};

use super::links::{Ancestors, Target};

/// Identifies the encoding below. Another encoding needs another value.
const DOMAIN: &[u8] = b"kctl release 1\n";
const DOMAIN_WITH_EXTRAS: &[u8] = b"kctl release 2\n";
/// No installed tree is deeper: paths have at most 255 bytes.
const MAX_DEPTH: usize = 128;

/// The digest of a release: SHA-256 over
///
/// ```text
/// "kctl release 1\n"
/// u64 length of the plugin's name, name
/// u64 number of files
/// for each file, sorted by path (bytewise):
///     u64 length of the path, path, 32 bytes SHA-256 of the content, u64 size
/// ```
///
/// All numbers are big-endian. Each length precedes its data, so no two lists share an encoding.
/// The plugin's name is hashed too: the same files can be installed under two names, and these are
/// two releases with different artifacts. The version is not hashed.
pub fn digest_of<'a>(
    plugin: &PluginName,
    files: impl IntoIterator<Item = &'a FileEntry>,
) -> Digest {
    let no_extras = [];
    digest_with(plugin, files, no_extras)
}

/// Like [`digest_of`], for a release with extra modules, the Lua files outside the plugin's
/// directory. If there are any, the first line is `kctl release 2\n`, and a second list of the same
/// form follows, with paths such as `resty/jwt.lua`.
pub fn digest_with<'a>(
    plugin: &PluginName,
    files: impl IntoIterator<Item = &'a FileEntry>,
    extras: impl IntoIterator<Item = &'a FileEntry>,
) -> Digest {
    let extras: Vec<_> = extras.into_iter().collect();
    let mut hasher = Sha256::new();
    hasher.update(if extras.is_empty() {
        DOMAIN
    } else {
        DOMAIN_WITH_EXTRAS
    });
    hash_text(&mut hasher, plugin.as_str());
    hash_list(&mut hasher, files.into_iter().collect());
    if !extras.is_empty() {
        hash_list(&mut hasher, extras);
    }
    Digest(hasher.finalize().into())
}

fn hash_text(hasher: &mut Sha256, text: &str) {
    hasher.update((text.len() as u64).to_be_bytes());
    hasher.update(text);
}

fn hash_list(hasher: &mut Sha256, mut files: Vec<&FileEntry>) {
    files.sort_by_key(|file| &file.path);
    hasher.update((files.len() as u64).to_be_bytes());
    for file in files {
        hash_text(hasher, &file.path);
        hasher.update(file.sha256.0);
        hasher.update(file.size.to_be_bytes());
    }
}

/// Hashes a release that is installed on disk. `dir` is the plugin's own directory (see
/// [`hash_tree`]), and `extras` are the paths of the extra modules, relative to `root`. Returns the
/// digest, the plugin's files and the extra modules, with paths as in a release.
///
/// # Errors
/// As [`hash_tree`]; a module may itself be a link to a plain file.
pub fn hash_release(
    dir: &Path,
    plugin: &PluginName,
    root: &Path,
    extras: &[String],
) -> io::Result<(Digest, Vec<FileEntry>, Vec<FileEntry>)> {
    let (_, files) = hash_tree(dir, plugin)?;
    let extras = extras
        .iter()
        .map(|path| hash_file(&root.join(path), path.clone()))
        .collect::<io::Result<Vec<_>>>()?;
    Ok((digest_with(plugin, &files, &extras), files, extras))
}

/// Hashes an installed `kong/plugins/NAME` on disk. `dir` itself may be a link to the tree.
/// Every file counts, including dotfiles: one more or less changes the digest. Links that stay in
/// the tree count as their targets. Names that begin with `..` are ignored, because a mounted
/// ConfigMap has its real files there, and so are empty directories.
///
/// # Errors
/// Errors of the file system; `InvalidData` for a link that leaves the tree, a special file or a
/// name that is not UTF-8.
pub fn hash_tree(dir: &Path, plugin: &PluginName) -> io::Result<(Digest, Vec<FileEntry>)> {
    let mut files = Vec::new();
    walk(&Ancestors::new(dir)?, dir, "", &mut files)?;
    files.sort();
    Ok((digest_of(plugin, &files), files))
}

/// Hashes all files below `dir` into `files`. `prefix` is the path of `dir` within the release.
fn walk(
    ancestors: &Ancestors,
    dir: &Path,
    prefix: &str,
    files: &mut Vec<FileEntry>,
) -> io::Result<()> {
    if ancestors.depth() > MAX_DEPTH {
        return Err(invalid_entry(
            &format!("is more than {MAX_DEPTH} levels deep"),
            dir,
        ));
    }

    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let Ok(name) = entry.file_name().into_string() else {
            return Err(invalid_entry("has a name that is not UTF-8", &path));
        };
        // A mounted Kubernetes ConfigMap has its files in `..data`. They count through their links.
        if name.starts_with("..") {
            continue;
        }

        let relative = if prefix.is_empty() {
            name
        } else {
            format!("{prefix}/{name}")
        };
        // `file_type` does not follow links.
        let mut kind = entry.file_type()?;
        let mut real_path = path.clone();
        if kind.is_symlink() {
            real_path = follow_link_inside_tree(ancestors, &path)?;
            kind = fs::metadata(&real_path)?.file_type();
        }

        if kind.is_dir() {
            walk(
                &ancestors.descend(real_path.clone()),
                &real_path,
                &relative,
                files,
            )?;
        } else if kind.is_file() {
            files.push(hash_file(&real_path, relative)?);
        } else {
            return Err(invalid_entry(
                "is neither a plain file nor a directory",
                &path,
            ));
        }
    }
    Ok(())
}

fn follow_link_inside_tree(ancestors: &Ancestors, link: &Path) -> io::Result<PathBuf> {
    let problem = match ancestors.follow(link)? {
        Target::Inside(real_path) => return Ok(real_path),
        Target::Outside(to) => format!("is a link out of the tree, to {}", to.display()),
        Target::Nowhere(to) => format!("is a broken link, to {}", to.display()),
    };
    Err(invalid_entry(&problem, link))
}

fn invalid_entry(problem: &str, path: &Path) -> io::Error {
    let message = format!("{} {problem}", path.display());
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Hashes the file at `disk_path`, which a release calls `path`.
fn hash_file(disk_path: &Path, path: String) -> io::Result<FileEntry> {
    let mut file = File::open(disk_path)?;
    let mut hasher = Sha256::new();
    let mut buffer = [0; 16 * 1024];
    let mut size = 0;
    while let n @ 1.. = file.read(&mut buffer)? {
        hasher.update(&buffer[..n]);
        size += n as u64;
    }
    let sha256 = Digest(hasher.finalize().into());
    Ok(FileEntry { path, sha256, size })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn entry(path: &str, content: &[u8]) -> FileEntry {
        FileEntry {
            path: path.into(),
            sha256: Digest::of(content),
            size: content.len() as u64,
        }
    }

    /// Digests are stored in logs, stores and on nodes, so this value must never change.
    #[test]
    fn the_encoding_is_pinned() {
        let plugin = PluginName::parse("rate-guard").unwrap();
        let files = [
            entry("schema.lua", b"return {}"),
            entry("handler.lua", b"return {}\n"),
        ];
        assert_eq!(
            digest_of(&plugin, &files).to_string(),
            "sha256:8a19cc581e73803ae0979a4da32d1ae14a3adbe1baa31528610fe4f34cc67700"
        );
    }

    #[test]
    fn the_digest_ignores_only_the_order_of_files() {
        let a = PluginName::parse("a").unwrap();
        let b = PluginName::parse("b").unwrap();
        let x = entry("x", b"1");
        let y = entry("y", b"2");
        let digest = digest_of(&a, [&x, &y]);
        assert_eq!(digest, digest_of(&a, [&y, &x]));
        for other in [
            digest_of(&b, [&x, &y]),
            digest_of(&a, [&x]),
            digest_of(&a, [&entry("x", b"2"), &y]),
            digest_of(&a, [&entry("z", b"1"), &y]),
        ] {
            assert_ne!(digest, other);
        }
    }

    #[test]
    fn a_tree_hashes_like_its_list_and_links_that_leave_it_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(dir.path().join("sub/x.lua"), "x").unwrap();
        fs::write(dir.path().join("sub.lua"), "y").unwrap();
        let plugin = PluginName::parse("a").unwrap();
        let (digest, files) = hash_tree(dir.path(), &plugin).unwrap();
        assert_eq!(files, [entry("sub.lua", b"y"), entry("sub/x.lua", b"x")]);
        assert_eq!(digest, digest_of(&plugin, &files));

        for target in ["/etc/hostname", "../..", "gone.lua", "."] {
            let link = dir.path().join("link.lua");
            symlink(target, &link).unwrap();
            assert_eq!(
                hash_tree(dir.path(), &plugin).unwrap_err().kind(),
                io::ErrorKind::InvalidData,
                "{target}"
            );
            fs::remove_file(link).unwrap();
        }
    }

    /// As Kubernetes mounts it, with a directory among its items.
    #[test]
    fn a_mounted_config_map_hashes_like_its_files() {
        let plugin = PluginName::parse("a").unwrap();
        let plain = tempfile::tempdir().unwrap();
        let mounted = tempfile::tempdir().unwrap();
        let data = mounted.path().join("..2026_01_02_03_04_05.678");
        for root in [plain.path(), &data] {
            fs::create_dir_all(root.join("sub")).unwrap();
            fs::write(root.join("handler.lua"), "h").unwrap();
            fs::write(root.join("sub/x.lua"), "x").unwrap();
        }
        symlink("..2026_01_02_03_04_05.678", mounted.path().join("..data")).unwrap();
        symlink("..data/handler.lua", mounted.path().join("handler.lua")).unwrap();
        symlink("..data/sub", mounted.path().join("sub")).unwrap();
        assert_eq!(
            hash_tree(mounted.path(), &plugin).unwrap(),
            hash_tree(plain.path(), &plugin).unwrap()
        );
    }
}
