//! Finds modules that differ between the plugins of a group. Lua loads one module of each name for
//! a whole Kong, so two plugins may contain a module of the same name only if its contents are
//! equal. The control plane refuses a difference as `MODULE_CONFLICT`; this check finds it before
//! the upload.

use std::collections::BTreeSet;
use std::fmt;

use kctl_protocol::proto::v1::PluginView;

use super::package::{Package, PackagedFile};

/// What the comparison needs of a release, which is in the cluster or in the same command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherRelease {
    pub plugin: String,
    pub version: String,
    /// The path, such as `resty/jwt.lua`, and the SHA-256 of each module outside its own directory.
    pub modules: Vec<(String, String)>,
}

impl OtherRelease {
    /// This release's modules that `other` has with different content, or that lie in the plugin
    /// directory of `other`.
    fn conflicting_paths(&self, other: &Self) -> impl Iterator<Item = &String> {
        let other_directory = format!("kong/plugins/{}/", other.plugin);
        self.modules.iter().filter_map(move |(path, digest)| {
            let differs = other
                .modules
                .iter()
                .any(|(other_path, other_digest)| other_path == path && other_digest != digest);
            (differs || path.starts_with(&other_directory)).then_some(path)
        })
    }
}

impl From<&Package> for OtherRelease {
    fn from(package: &Package) -> Self {
        let module = |f: &PackagedFile| (f.entry.path.clone(), f.entry.sha256.to_string());
        Self {
            plugin: package.plugin.to_string(),
            version: package.version.clone(),
            modules: package.extras.iter().map(module).collect(),
        }
    }
}

impl From<&PluginView> for OtherRelease {
    fn from(view: &PluginView) -> Self {
        Self {
            plugin: view.name.clone(),
            version: view.version.clone(),
            modules: view
                .modules
                .iter()
                .map(|f| (f.path.clone(), f.sha256.clone()))
                .collect(),
        }
    }
}

/// A module that differs between two plugins, or lies in the directory of the other one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clash {
    pub path: String,
    pub plugin: String,
    /// The other plugin, and its version.
    pub other: String,
    pub version: String,
}

impl fmt::Display for Clash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            path,
            plugin,
            other,
            version,
        } = self;
        write!(f, "{path} of {plugin} conflicts with {other} {version}")
    }
}

/// The modules that differ between `package` and one of `others`, or that one has in the directory
/// of the other.
pub fn find_clashes(package: &Package, others: &[OtherRelease]) -> Vec<Clash> {
    let release = OtherRelease::from(package);
    let mut clashes = Vec::new();
    for other in others.iter().filter(|other| other.plugin != release.plugin) {
        let paths: BTreeSet<&String> = release
            .conflicting_paths(other)
            .chain(other.conflicting_paths(&release))
            .collect();

        clashes.extend(paths.into_iter().map(|path| Clash {
            path: path.clone(),
            plugin: release.plugin.clone(),
            other: other.plugin.clone(),
            version: other.version.clone(),
        }));
    }
    clashes
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_protocol::name::PluginName;

    fn package(name: &str, extras: &[(&str, &str)]) -> Package {
        let handler = vec![("handler.lua".to_owned(), b"return {}".to_vec())];
        let extras = extras
            .iter()
            .map(|(p, t)| ((*p).to_owned(), t.as_bytes().to_vec()))
            .collect();
        let package = Package::new(PluginName::parse(name).unwrap(), handler).unwrap();
        package.with_extras(extras).unwrap()
    }

    #[test]
    fn only_different_modules_clash() {
        let mine = package("mine", &[("resty/a.lua", "1"), ("resty/b.lua", "1")]);
        let others = [
            package("other", &[("resty/a.lua", "1"), ("resty/b.lua", "2")]),
            package("mine", &[("resty/a.lua", "3")]),
            package("third", &[("kong/plugins/mine/extra.lua", "1")]),
        ];
        let found = find_clashes(&mine, &others.each_ref().map(OtherRelease::from));
        let found: Vec<_> = found
            .iter()
            .map(|c| (c.path.as_str(), c.other.as_str()))
            .collect();
        assert_eq!(
            found,
            [
                ("resty/b.lua", "other"),
                ("kong/plugins/mine/extra.lua", "third")
            ]
        );
    }
}
