//! Invariants of a node that must hold at every moment, checked from outside.
//!
//! - kong.conf is complete, and the lines that kctl does not own are unchanged.
//! - If kong.conf lists the plugin, its load path has exactly the files of one release.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use crate::dev_node::DevNode;

/// Names and contents of files.
pub type Files = BTreeSet<(String, String)>;

/// A node whose kong.conf and plugin files must be complete at every moment.
#[derive(Debug)]
pub struct NodeInvariants<'a> {
    pub conf: PathBuf,
    plugin: &'a str,
    /// The lines of kong.conf that kctl must not change.
    unmanaged_lines: Vec<String>,
    releases: &'a [Files],
}

/// Whether kctl writes this line of kong.conf.
fn is_managed_line(line: &str) -> bool {
    line.starts_with("plugins") || line.starts_with("lua_package_path")
}

fn unmanaged_lines(conf: &str) -> Vec<String> {
    conf.lines()
        .filter(|l| !is_managed_line(l) && !l.is_empty())
        .map(str::to_owned)
        .collect()
}

fn conf_value<'a>(conf: &'a str, key: &str) -> Option<&'a str> {
    let line = conf.lines().rev().find(|l| l.starts_with(key))?;
    Some(line.split_once('=')?.1.trim())
}

impl<'a> NodeInvariants<'a> {
    /// `releases`: the sets of files that are allowed at the load path while the node lists
    /// `plugin`.
    pub fn new(node: &DevNode, plugin: &'a str, releases: &'a [Files]) -> Self {
        let conf = PathBuf::from(&node.conf);
        let unmanaged_lines = unmanaged_lines(&fs::read_to_string(&conf).unwrap());
        Self {
            conf,
            plugin,
            unmanaged_lines,
            releases,
        }
    }

    /// Checks the node now.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(&self) -> Result<(), String> {
        let conf = fs::read_to_string(&self.conf).map_err(|e| format!("kong.conf: {e}"))?;
        if unmanaged_lines(&conf) != self.unmanaged_lines || !conf.ends_with('\n') {
            return Err(format!(
                "kong.conf is incomplete, or lines changed that kctl does not own:\n{conf}"
            ));
        }

        let is_listed = conf_value(&conf, "plugins")
            .is_some_and(|v| v.split(',').any(|n| n.trim() == self.plugin));
        if !is_listed {
            return Ok(());
        }

        let files = self.read_load_path(&conf);
        let is_complete = files
            .as_ref()
            .is_some_and(|files| self.releases.contains(files));
        // If kong.conf changed during the check, the check proves nothing.
        let is_conf_unchanged = fs::read_to_string(&self.conf).is_ok_and(|now| now == conf);
        if is_complete || !is_conf_unchanged {
            return Ok(());
        }
        let names = files.map(|f| f.into_iter().map(|(name, _)| name).collect::<Vec<_>>());
        Err(format!(
            "kong.conf lists {}, but its load path has no complete release: {names:?}",
            self.plugin
        ))
    }

    /// The plugin's files at the load path that kong.conf sets.
    fn read_load_path(&self, conf: &str) -> Option<Files> {
        let entry = conf_value(conf, "lua_package_path")?.split(';').next()?;
        let handler = entry.replace('?', &format!("kong/plugins/{}/handler", self.plugin));
        let mut files = BTreeSet::new();
        for entry in fs::read_dir(PathBuf::from(handler).parent()?).ok()? {
            let path = entry.ok()?.path();
            let name = path.file_name()?.to_string_lossy().into_owned();
            files.insert((name, fs::read_to_string(path).ok()?));
        }
        Some(files)
    }
}
