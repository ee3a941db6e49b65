//! Writes a package in two formats that work without kctl: a rock for `luarocks install`, and an
//! archive that only needs `tar` and `lua_package_path`. The same package always gives the same
//! bytes.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Write as _};

use ::zip::write::SimpleFileOptions;
use kctl_protocol::name::PluginName;
use md5::{Digest as _, Md5};

use super::package::Package;
use super::path::file_name;
use super::version::split_revision;

/// Name of a plugin's rock, in lower case because LuaRocks allows no other.
pub fn name(plugin: &PluginName) -> String {
    format!("kong-plugin-{}", plugin.as_str().to_lowercase())
}

/// A release's version in the form of LuaRocks: letters, digits and dots, then a revision. `1.0-rc`
/// gives `1.0.rc-1`. Only an ending of `-2` or higher counts as the release's own revision.
pub fn version(version: &str) -> String {
    let (version, revision) = split_revision(version).unwrap_or((version, "1"));
    let plain: String = version
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '.' })
        .collect();
    format!("{plain}-{revision}")
}

/// `kong-plugin-NAME-VERSION-REVISION`, what LuaRocks calls the files of this release.
pub fn stem(package: &Package) -> String {
    format!("{}-{}", name(&package.plugin), version(&package.version))
}

/// A Lua string literal.
fn lua_string(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => out.push_str(&format!("\\{:03}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Returns the rockspec of a release. It expects the plugin's files below `kong/plugins/NAME`.
///
/// ```text
/// package = "kong-plugin-auth"
/// version = "1.0-1"
/// source = { url = "file://kong-plugin-auth-1.0-1.tar.gz" }
/// build = {
///   type = "builtin",
///   modules = { ["kong.plugins.auth.handler"] = "kong/plugins/auth/handler.lua" },
///   install = { lua = { ["kong.plugins.auth.file0"] = "kong/plugins/auth/page.html" } },
/// }
/// ```
pub fn write_rockspec(package: &Package) -> String {
    let non_lua_lines = install_lines(package);
    let install = if non_lua_lines.is_empty() {
        String::new()
    } else {
        format!("  install = {{\n    lua = {{\n{non_lua_lines}    }},\n  }},\n")
    };

    format!(
        "package = {}\n\
         version = {}\n\
         source = {{\n  url = {},\n}}\n\
         build = {{\n  type = \"builtin\",\n  modules = {{\n{}  }},\n{install}}}\n",
        lua_string(&name(&package.plugin)),
        lua_string(&version(&package.version)),
        lua_string(&format!("file://{}.tar.gz", stem(package))),
        module_lines(package)
    )
}

/// The entries of `build.modules`.
fn module_lines(package: &Package) -> String {
    let plugin_dir = format!("kong/plugins/{}/", package.plugin);
    let mut lines = String::new();
    for file in &package.files {
        // A file such as `a.test.lua` has no module name: `a.test` is `a/test.lua`.
        if let Some(path) = file.entry.path.strip_suffix(".lua")
            && !path.contains('.')
        {
            lines += &module_line(&plugin_dir, path);
        }
    }
    // Modules outside the plugin's directory have their whole path already.
    for file in &package.extras {
        if let Some(path) = file.entry.path.strip_suffix(".lua") {
            lines += &module_line("", path);
        }
    }
    lines
}

/// One entry of `build.modules`, for the file `{directory}{path}.lua`.
fn module_line(directory: &str, path: &str) -> String {
    let name = format!("{directory}{}", path.trim_suffix("/init")).replace('/', ".");
    let file = format!("{directory}{path}.lua");
    format!("    [{}] = {},\n", lua_string(&name), lua_string(&file))
}

/// The entries of `build.install.lua`, for the files that are not Lua.
fn install_lines(package: &Package) -> String {
    let files = package
        .installed_files()
        .filter(|(path, _)| !path.ends_with(".lua"));

    let mut lines = String::new();
    for (number, (path, _)) in files.enumerate() {
        // LuaRocks takes only the directory from the key, so its last part just has to be unique.
        let folder = path.strip_suffix(file_name(&path)).unwrap_or_default();
        let key = format!("{folder}file{number}").replace('/', ".");
        lines += &format!("      [{}] = {},\n", lua_string(&key), lua_string(&path));
    }
    lines
}

/// A tree of files as LuaRocks lists them with their MD5.
#[derive(Default)]
struct Manifest<'a> {
    folders: BTreeMap<&'a str, Manifest<'a>>,
    files: BTreeMap<&'a str, String>,
}

impl<'a> Manifest<'a> {
    fn add(&mut self, path: &'a str, bytes: &[u8]) {
        match path.split_once('/') {
            Some((folder, rest)) => self.folders.entry(folder).or_default().add(rest, bytes),
            None => {
                self.files.insert(path, md5(bytes));
            }
        }
    }

    fn to_lua(&self, depth: usize) -> String {
        let indent = "  ".repeat(depth);
        let folders = self.folders.iter().map(|(name, folder)| {
            format!(
                "{indent}[{}] = {{\n{}{indent}}},\n",
                lua_string(name),
                folder.to_lua(depth + 1)
            )
        });
        let files = self
            .files
            .iter()
            .map(|(name, sum)| format!("{indent}[{}] = {},\n", lua_string(name), lua_string(sum)));
        folders.chain(files).collect()
    }
}

/// A rock of pure Lua (`all`).
///
/// # Errors
/// None in practice: it writes to memory.
pub fn write_rock(package: &Package) -> io::Result<Vec<u8>> {
    let spec = write_rockspec(package);
    let spec_name = format!("{}.rockspec", stem(package));
    let modules: Vec<(String, &[u8])> = package
        .installed_files()
        .map(|(path, bytes)| (format!("lua/{path}"), bytes))
        .collect();

    let mut manifest = Manifest::default();
    for (path, bytes) in &modules {
        manifest.add(path, bytes);
    }
    manifest.add(&spec_name, spec.as_bytes());
    let manifest_text = format!("rock_manifest = {{\n{}}}\n", manifest.to_lua(1));

    let metadata_files = [
        (spec_name.clone(), spec.as_bytes()),
        ("rock_manifest".to_owned(), manifest_text.as_bytes()),
    ];
    zip(
        metadata_files
            .iter()
            .chain(&modules)
            .map(|(path, bytes)| (path.as_str(), *bytes)),
        SimpleFileOptions::default(),
    )
}

/// A source rock (`src`) of a rockspec and its sources. It is not compressed, so that its digest in
/// a lock file does not depend on the version of a compressor.
///
/// # Errors
/// A path that occurs twice.
pub fn write_source_rock(files: &[(String, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let stored = SimpleFileOptions::default().compression_method(::zip::CompressionMethod::Stored);
    zip(
        files
            .iter()
            .map(|(path, bytes)| (path.as_str(), bytes.as_slice())),
        stored,
    )
}

/// Writes a zip whose entries have no time.
pub fn zip<'a>(
    files: impl Iterator<Item = (&'a str, &'a [u8])>,
    options: SimpleFileOptions,
) -> io::Result<Vec<u8>> {
    let mut zip = ::zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (path, bytes) in files {
        // Entries without a time get the first day of the format, whatever the clock says.
        zip.start_file(path, options.unix_permissions(0o644))?;
        zip.write_all(bytes)?;
    }
    Ok(zip.finish()?.into_inner())
}

/// The MD5 of a file in hex, as rockspecs and rocks state it.
pub fn md5(bytes: &[u8]) -> String {
    hex::encode(Md5::digest(bytes))
}

/// A gzipped tar with one folder in which the rockspec and `kong/plugins/NAME` lie.
///
/// # Errors
/// None in practice: it writes to memory.
pub fn write_archive(package: &Package) -> io::Result<Vec<u8>> {
    let root = stem(package);
    let gz = ::flate2::GzBuilder::new()
        .mtime(0)
        .write(Vec::new(), ::flate2::Compression::best());
    let spec = write_rockspec(package);
    let mut entries = vec![(format!("{root}/{root}.rockspec"), spec.as_bytes())];
    entries.extend(
        package
            .installed_files()
            .map(|(path, bytes)| (format!("{root}/{path}"), bytes)),
    );
    tar(entries, gz)?.finish()
}

/// Writes a tar whose entries have no owner and no time.
pub fn tar<'a, W: io::Write>(
    files: impl IntoIterator<Item = (String, &'a [u8])>,
    out: W,
) -> io::Result<W> {
    tar_with_modes(files, out, |_| 0o644)
}

/// Like [`tar`], where `mode` chooses each file's permissions from its content.
pub(super) fn tar_with_modes<'a, W: io::Write>(
    files: impl IntoIterator<Item = (String, &'a [u8])>,
    out: W,
    mode: fn(&[u8]) -> u32,
) -> io::Result<W> {
    let mut tar = ::tar::Builder::new(out);
    for (path, bytes) in files {
        let mut header = ::tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(mode(bytes));
        header.set_mtime(0);
        tar.append_data(&mut header, path, bytes)?;
    }
    tar.into_inner()
}
