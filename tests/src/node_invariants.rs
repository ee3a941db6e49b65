//! Invariants of a node that must hold at every moment, checked from outside.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use serde_json::Value;

/// Names and contents of files.
pub type Files = BTreeSet<(String, String)>;

/// A node whose kong.conf and plugin files must be complete at every moment.
#[derive(Debug)]
pub struct NodeInvariants<'a> {
    pub conf: PathBuf,
    plugin: &'a str,
    /// The lines of kong.conf that kctl must not change.
    foreign: Vec<String>,
    releases: &'a [Files],
}

/// Whether kctl writes this line of kong.conf.
fn is_ours(line: &str) -> bool {
    line.starts_with("plugins") || line.starts_with("lua_package_path")
}

fn others(conf: &str) -> Vec<String> {
    conf.lines()
        .filter(|l| !is_ours(l) && !l.is_empty())
        .map(str::to_owned)
        .collect()
}

fn value<'a>(conf: &'a str, key: &str) -> Option<&'a str> {
    let line = conf.lines().rev().find(|l| l.starts_with(key))?;
    Some(line.split_once('=')?.1.trim())
}

impl<'a> NodeInvariants<'a> {
    /// `releases`: the sets of files that are allowed at the load path while the node lists `plugin`.
    pub fn new(node: &Value, plugin: &'a str, releases: &'a [Files]) -> Self {
        let conf = PathBuf::from(node["conf"].as_str().unwrap());
        let foreign = others(&fs::read_to_string(&conf).unwrap());
        Self {
            conf,
            plugin,
            foreign,
            releases,
        }
    }

    /// Checks the node now.
    ///
    /// # Errors
    /// What is wrong.
    pub fn look(&self) -> Result<(), String> {
        let conf = fs::read_to_string(&self.conf).map_err(|e| format!("kong.conf: {e}"))?;
        if others(&conf) != self.foreign || !conf.ends_with('\n') {
            return Err(format!(
                "kong.conf is incomplete, or lines changed that kctl does not own:\n{conf}"
            ));
        }
        let listed =
            value(&conf, "plugins").is_some_and(|v| v.split(',').any(|n| n.trim() == self.plugin));
        if !listed {
            return Ok(());
        }
        let found = self.at_load_path(&conf);
        let whole = found
            .as_ref()
            .is_some_and(|found| self.releases.contains(found));
        // If kong.conf changed during the check, the check proves nothing.
        let same = fs::read_to_string(&self.conf).is_ok_and(|now| now == conf);
        if whole || !same {
            return Ok(());
        }
        let names = found.map(|f| f.into_iter().map(|(name, _)| name).collect::<Vec<_>>());
        Err(format!(
            "kong.conf lists {}, but its load path has no complete release: {names:?}",
            self.plugin
        ))
    }

    /// The plugin's files at the load path that kong.conf sets.
    fn at_load_path(&self, conf: &str) -> Option<Files> {
        let entry = value(conf, "lua_package_path")?.split(';').next()?;
        let handler = entry.replace('?', &format!("kong/plugins/{}/handler", self.plugin));
        let mut found = BTreeSet::new();
        for entry in fs::read_dir(PathBuf::from(handler).parent()?).ok()? {
            let path = entry.ok()?.path();
            let name = path.file_name()?.to_string_lossy().into_owned();
            found.insert((name, fs::read_to_string(path).ok()?));
        }
        Some(found)
    }
}
