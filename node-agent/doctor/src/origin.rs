//! Finds where the running settings come from if they differ from kong.conf.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;
use std::path::PathBuf;

use kctl_node_agent::gateway::conf::effective::variable;

use super::facts::Facts;

/// If at least so many settings differ from the file, Kong was started with another file.
const MANY: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// kong.conf explains everything.
    Conf,
    /// kong.conf was edited after Kong read it.
    Unloaded,
    /// Environment variables where Kong was started.
    Environment,
    /// Another file; `None` if it is unknown which.
    OtherConf(Option<PathBuf>),
}

/// What differs between the file and what was last prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    pub plugins: bool,
    pub lua_path: bool,
    /// Keys that the file sets, but that run with another value.
    pub contradicted: BTreeSet<String>,
    /// Keys that the file does not set, but that run with another value than Kong's default.
    pub added: BTreeSet<String>,
}

impl Difference {
    pub fn keys(&self) -> Vec<String> {
        let ours = [
            ("plugins", self.plugins),
            ("lua_package_path", self.lua_path),
        ];
        let ours = ours
            .into_iter()
            .filter(|(_, differs)| *differs)
            .map(|(key, _)| key.to_owned());
        ours.chain(self.contradicted.iter().cloned())
            .chain(self.added.iter().cloned())
            .collect()
    }
}

pub fn difference(facts: &Facts) -> Difference {
    let (Some(conf), Some(prepared)) = (facts.conf(), facts.prepared()) else {
        return Difference::default();
    };
    let differing = facts
        .rendered()
        .map(|r| r.differing.clone())
        .unwrap_or_default();
    let expanded = |names: &[String]| facts.dialect.expanded(names);
    let (contradicted, added) = differing
        .into_iter()
        .partition(|key| conf.values.contains_key(key));
    Difference {
        plugins: conf.unmanaged.is_none() && expanded(&conf.names) != expanded(&prepared.names),
        lua_path: !conf.lua_path.contains("{vault://") && conf.lua_path != prepared.lua_path,
        contradicted,
        added,
    }
}

pub fn origin(facts: &Facts) -> Origin {
    let difference = difference(facts);
    let Some(conf) = facts.conf() else {
        return Origin::Conf;
    };
    let elsewhere = conf.values.get("prefix").is_some_and(|prefix| {
        let written = PathBuf::from(prefix);
        written != facts.prefix && facts.prepared().is_some() && !facts.prefix.ends_with(&written)
    });
    if elsewhere {
        return Origin::OtherConf(conf.others.first().cloned());
    }
    let keys = difference.keys();
    if keys.is_empty() {
        return Origin::Conf;
    }
    if keys
        .iter()
        .all(|key| facts.environment.contains_key(&variable(key)))
    {
        return Origin::Environment;
    }
    let many = difference.contradicted.len() >= MANY;
    let other = conf.others.first().cloned();
    if conf.younger {
        return if many && other.is_some() {
            Origin::OtherConf(other)
        } else {
            Origin::Unloaded
        };
    }
    if other.is_some() || many {
        Origin::OtherConf(other)
    } else {
        Origin::Environment
    }
}

/// The Lua path of the next start.
pub fn lua_path(facts: &Facts) -> &str {
    let conf = facts.conf().map(|conf| &conf.lua_path);
    let prepared = facts.prepared().map(|prepared| &prepared.lua_path);
    let path = if is_set_outside(facts) {
        prepared
    } else {
        conf.or(prepared)
    };
    path.map_or("", String::as_str)
}

/// The Lua path comes from the environment that starts Kong.
pub fn is_set_outside(facts: &Facts) -> bool {
    difference(facts).lua_path && origin(facts) == Origin::Environment
}

/// Keys whose values come from the environment that starts Kong and must be passed to Kong's commands. Settings that
/// Kong rejects are left out.
pub fn from_outside(facts: &Facts) -> BTreeSet<String> {
    let difference = difference(facts);
    let mut keys: BTreeSet<String> = match origin(facts) {
        Origin::Conf | Origin::OtherConf(_) => BTreeSet::new(),
        // What the file sets was edited; the rest came from outside.
        Origin::Unloaded => difference.added,
        Origin::Environment => difference.keys().into_iter().collect(),
    };
    if facts
        .prepared()
        .is_some_and(|prepared| prepared.refused.is_some())
    {
        keys.retain(|key| !key.starts_with("nginx_") || key.ends_with("_processes"));
    }
    keys
}
