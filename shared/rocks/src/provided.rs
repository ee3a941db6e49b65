//! The rocks that are on the nodes already, mostly because Kong or OpenResty ships them. If a
//! plugin depends on such a provided rock, kctl checks its version, and never packs it.

use std::collections::BTreeMap;

use kctl_protocol::version::{kong_major_minor, kong_numbers};

use crate::{Requirement, RockVersion, split_name};

/// Lines `NAME KONG=VERSION …`: the rock's version from that Kong on. The version `-` means that
/// Kong no longer ships the rock, and `?` that it varies with the day of Kong's build.
const KONG_TABLE: &str = include_str!("provided/kong.txt");
/// The same for OpenResty and LuaJIT, whose libraries are in no tree of LuaRocks.
const OPENRESTY_TABLE: &str = include_str!("provided/openresty.txt");
const NO_LONGER_SHIPPED: &str = "-";
/// The first and the last version of Kong in the tables.
const OLDEST_KNOWN: (u16, u16) = (2, 8);
const NEWEST_KNOWN: (u16, u16) = (3, 9);
/// Kong's forks, and the rocks whose modules they have.
const FORKS: [(&str, &str); 2] = [("kong-pgmoon", "pgmoon"), ("kong-lapis", "lapis")];

/// Tells which rocks one version of Kong ships, from the tables and from a node's report.
#[derive(Clone, Debug, Default)]
pub struct RocksOfKong {
    /// `3.9.1`, `3.9`, `3.4.3.5-enterprise-edition`.
    pub version: String,
    /// Name → version, as a node found them in Kong's LuaRocks tree. They override kctl's table.
    pub reported: BTreeMap<String, String>,
}

/// A Kong or a local file that already has a rock, and the version that it has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Provider {
    /// `Kong 3.9.1`, or the file that the command names.
    pub label: String,
    /// `None`: kctl cannot check the version.
    pub version: Option<RockVersion>,
}

/// The rocks that need no download, each with its providers.
#[derive(Clone, Debug, Default)]
pub struct Provided {
    rocks: BTreeMap<String, Vec<Provider>>,
    /// Rocks that only some of the Kongs ship, each with a Kong that lacks it.
    missing_from: BTreeMap<String, String>,
    /// Maps `NAME` to `USER` for each rock that was provided as `USER/NAME`.
    namespaces: BTreeMap<String, String>,
}

impl RocksOfKong {
    /// A version that cannot be parsed counts as the newest in the tables.
    fn major_minor(&self) -> (u16, u16) {
        kong_major_minor(&self.version).unwrap_or(NEWEST_KNOWN)
    }

    /// Whether kctl must guess this Kong's rocks from the nearest version in its tables.
    pub fn is_guessed(&self) -> bool {
        self.reported.is_empty() && !self.is_in_tables()
    }

    fn is_in_tables(&self) -> bool {
        (OLDEST_KNOWN..=NEWEST_KNOWN).contains(&self.major_minor())
    }

    /// All rocks of this Kong, with their versions where known.
    fn rocks(&self) -> BTreeMap<String, Option<RockVersion>> {
        // A Kong that is older than the tables gets their oldest entries.
        let kong = self.major_minor().max(OLDEST_KNOWN);
        // A node's report may lack Kong's indirect dependencies. So start with the table, if it
        // covers this version or there is no report. Reported versions then override it.
        let mut rocks = BTreeMap::new();
        if self.reported.is_empty() || self.is_in_tables() {
            rocks.extend(look_up_rocks(KONG_TABLE, kong));
        }
        rocks.extend(
            self.reported
                .iter()
                .map(|(name, version)| (name.to_lowercase(), RockVersion::parse(version))),
        );
        rocks.extend(look_up_rocks(OPENRESTY_TABLE, kong));

        // A fork also satisfies a dependency on its original.
        for (fork, original) in FORKS {
            if let Some(version) = rocks.get(fork).cloned() {
                rocks.insert(original.into(), version);
            }
        }
        rocks.insert(
            "kong".into(),
            RockVersion::parse(kong_numbers(&self.version)),
        );
        rocks
    }
}

/// The rocks that a table lists for this version of Kong.
fn look_up_rocks(table: &str, kong: (u16, u16)) -> BTreeMap<String, Option<RockVersion>> {
    let mut rocks = BTreeMap::new();
    for line in table.lines() {
        if let Some((name, history)) = line.split_once(' ')
            && let Some(version) = version_in_kong(history, kong)
            && version != NO_LONGER_SHIPPED
        {
            // The version `?` does not parse, and so becomes `None`: unknown.
            rocks.insert(name.to_owned(), RockVersion::parse(version));
        }
    }
    rocks
}

/// Finds the version that applies to `kong` in a history such as `2.8=1.0 3.4=1.2`. Returns `None`
/// if the rock came only with a later Kong.
fn version_in_kong(history: &str, kong: (u16, u16)) -> Option<&str> {
    for change in history.rsplit(' ') {
        if let Some((since, version)) = change.split_once('=')
            && kong_major_minor(since).is_some_and(|since| since <= kong)
        {
            return Some(version);
        }
    }
    None
}

impl Provided {
    /// What these Kongs ship. A requirement has to hold on each of them.
    pub fn from_kongs(kongs: &[RocksOfKong]) -> Self {
        let rocks_by_kong: Vec<_> = kongs
            .iter()
            .map(|kong| (format!("Kong {}", kong.version), kong.rocks()))
            .collect();

        let mut provided = Self::default();
        for (label, rocks) in &rocks_by_kong {
            for (name, version) in rocks {
                let provider = Provider {
                    label: label.clone(),
                    version: version.clone(),
                };
                provided
                    .rocks
                    .entry(name.clone())
                    .or_default()
                    .push(provider);
                if let Some((kong_without_it, _)) = rocks_by_kong
                    .iter()
                    .find(|(_, rocks)| !rocks.contains_key(name))
                {
                    provided
                        .missing_from
                        .insert(name.clone(), kong_without_it.clone());
                }
            }
        }
        provided
    }

    /// Makes `provider` the only source of the rock `NAME` or `USER/NAME`.
    pub fn set(&mut self, name: &str, provider: Provider) {
        let (user, name) = split_name(name);
        match user {
            Some(user) => self.namespaces.insert(name.to_owned(), user.to_owned()),
            None => self.namespaces.remove(name),
        };
        self.missing_from.remove(name);
        self.rocks.insert(name.to_owned(), vec![provider]);
    }

    /// Whether the required rock is provided, in any version.
    pub fn has(&self, requirement: &Requirement) -> bool {
        self.rocks.contains_key(&requirement.name)
    }

    /// Whether the requirement asks for `USER/NAME`, but the provided `NAME` has no known user.
    pub fn has_unknown_owner(&self, requirement: &Requirement) -> bool {
        let is_known = self.namespaces.contains_key(&requirement.name);
        requirement.namespace.is_some() && self.has(requirement) && !is_known
    }

    /// Empty for a rock that has to come from a server.
    pub fn providers(&self, name: &str) -> &[Provider] {
        self.rocks.get(name).map_or(&[], Vec::as_slice)
    }

    /// Why a provided rock does not satisfy the requirement. `None` if it does, or if the rock is
    /// not provided.
    pub fn find_conflict(&self, requirement: &Requirement) -> Option<String> {
        let name = &requirement.name;
        let providers = self.providers(name);
        let first_provider = providers.first()?;

        if let Some(kong_without_it) = self.missing_from.get(name) {
            return Some(format!(
                "{} has its own {name}, and {kong_without_it} has none",
                first_provider.label
            ));
        }

        if let Some(user) = self.namespaces.get(name)
            && let Some(wanted_user) = &requirement.namespace
            && wanted_user != user
        {
            return Some(format!("{} has {user}/{name}", first_provider.label));
        }

        for Provider { label, version } in providers {
            if let Some(version) = version
                && !requirement.matches(version)
            {
                return Some(format!("{label} has {name} {version}"));
            }
        }
        None
    }
}
