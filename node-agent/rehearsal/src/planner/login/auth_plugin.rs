//! Finds the plugins of a route that look up a credential in one of Kong's tables. Each is one of
//! Kong's bundled plugins, or probably a fork of one.

use std::collections::{BTreeMap, BTreeSet};

use kctl_router::entities::{EntityKind, Query, stop_if};
use kctl_router::matching::route::MatchableRoute;
use serde_json::Value;

use super::signed_tokens;
use crate::planner::catalog::{GatewaySide, RehearsedConfig};
use crate::planner::credentials::guess_kind;
use crate::planner::lookup::Lookup;

/// One page of the Admin API shows which algorithms are in use.
const MAX_SCANNED_TOKENS: usize = 1000;

/// If several mechanisms need the header `authorization`, the first in this order gets it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mechanism {
    Oauth2,
    Jwt,
    Key,
    Basic,
    Hmac,
}

impl Mechanism {
    fn guess(plugin: &str, fields: &Value) -> Option<Self> {
        // Only the exact name counts. Other plugins with "oauth2" in their name ask an identity
        // provider instead of Kong's tables.
        if plugin == Self::Oauth2.bundled_plugin() {
            return Some(Self::Oauth2);
        }
        let kind = guess_kind(plugin, fields)?;
        [Self::Jwt, Self::Key, Self::Basic, Self::Hmac]
            .into_iter()
            .find(|mechanism| mechanism.kind() == Some(kind))
    }

    pub fn bundled_plugin(self) -> &'static str {
        match self {
            Self::Oauth2 => "oauth2",
            Self::Jwt => "jwt",
            Self::Key => "key-auth",
            Self::Basic => "basic-auth",
            Self::Hmac => "hmac-auth",
        }
    }

    /// `None` if kctl never reads such credentials from the gateway.
    fn kind(self) -> Option<EntityKind> {
        match self {
            Self::Oauth2 => None,
            Self::Jwt => Some(EntityKind::Jwts),
            Self::Key => Some(EntityKind::KeyAuths),
            Self::Basic => Some(EntityKind::BasicAuths),
            Self::Hmac => Some(EntityKind::HmacAuths),
        }
    }
}

pub struct AuthPlugin {
    pub plugin: String,
    pub config_id: String,
    /// Its `config`. A declarative file leaves out the fields that have their defaults.
    pub fields: Value,
    /// Its `config` on this route after the change; the same as `fields` if it is removed.
    pub new_fields: Value,
    pub mechanism: Mechanism,
    /// It is Kong's own plugin, and not a fork.
    pub is_bundled: bool,
}

impl AuthPlugin {
    /// The id or username of the consumer for requests without a valid credential.
    pub fn anonymous(&self) -> Option<&str> {
        self.fields["anonymous"].as_str()
    }

    pub fn surely_demands_credentials(&self) -> bool {
        self.is_bundled && self.anonymous().is_none()
    }
}

/// What the first rows of one of the gateway's tables of credentials show.
#[derive(Default)]
struct ScannedTable {
    row_count: usize,
    /// Only `jwt` credentials have any.
    algorithms: BTreeSet<String>,
}

pub struct AuthFinder<'a> {
    lookup: &'a Lookup<'a>,
    scanned_tables: BTreeMap<EntityKind, ScannedTable>,
}

impl<'a> AuthFinder<'a> {
    pub fn new(lookup: &'a Lookup<'a>) -> Self {
        Self {
            lookup,
            scanned_tables: BTreeMap::new(),
        }
    }

    /// Lists at most one auth plugin for each mechanism, the bundled ones first. Beside `jwt`, a
    /// plugin such as `jwt-claims` reads the same token, and Kong would reject a second one.
    pub async fn find(&mut self, route: &MatchableRoute, side: GatewaySide) -> Vec<AuthPlugin> {
        let mut auth_plugins = Vec::new();
        for auth in self.list_candidates(route, side) {
            if auth.is_bundled || self.has_credentials(auth.mechanism).await {
                auth_plugins.push(auth);
            }
        }
        auth_plugins
    }

    fn list_candidates(&self, route: &MatchableRoute, side: GatewaySide) -> Vec<AuthPlugin> {
        let configs = self.lookup.catalog.list_effective(&route.scope(), side);
        let mut auth_plugins: Vec<AuthPlugin> = configs
            .into_iter()
            .filter_map(|config| self.recognize(config, route))
            .collect();
        // Keep one plugin for each mechanism, if possible the bundled one.
        auth_plugins.sort_by_key(|auth| (auth.mechanism, !auth.is_bundled));
        auth_plugins.dedup_by_key(|auth| auth.mechanism);
        auth_plugins.sort_by_key(|auth| !auth.is_bundled);
        auth_plugins
    }

    fn recognize(&self, config: &RehearsedConfig, route: &MatchableRoute) -> Option<AuthPlugin> {
        let fields = config.parse_fields();
        let mechanism = Mechanism::guess(&config.plugin, &fields)?;
        let catalog = self.lookup.catalog;
        let [_, new] = catalog.find_effective(&config.plugin, &route.scope());
        // If kctl upgrades a plugin with a bundled name, it is a fork that has kept the name.
        let is_upgraded = catalog.is_upgraded(&config.plugin);
        Some(AuthPlugin {
            plugin: config.plugin.clone(),
            config_id: config.id.clone(),
            fields,
            new_fields: new.unwrap_or(config).parse_fields(),
            mechanism,
            is_bundled: config.plugin == mechanism.bundled_plugin() && !is_upgraded,
        })
    }

    /// Whether the gateway stores any such credential. If not, a fork reads something else, and
    /// Kong may even reject the rehearsal's declarative file if that has such a table.
    async fn has_credentials(&mut self, mechanism: Mechanism) -> bool {
        match mechanism.kind() {
            Some(kind) => self.scan_once(kind).await.row_count > 0,
            None => false,
        }
    }

    /// The algorithms of the gateway's stored `jwt` credentials, except the usual HS256.
    pub async fn list_algorithms(&mut self) -> Vec<&'static str> {
        let in_use = &self.scan_once(EntityKind::Jwts).await.algorithms;
        let with_key_pairs = signed_tokens::list().map(|token| token.algorithm);
        let known = ["HS384", "HS512"].into_iter().chain(with_key_pairs);
        known
            .filter(|algorithm| in_use.contains(*algorithm))
            .collect()
    }

    /// Reads one stored credential of `kind`, or for `jwt` a page of them, and caches the result.
    async fn scan_once(&mut self, kind: EntityKind) -> &ScannedTable {
        if !self.scanned_tables.contains_key(&kind) {
            let mut table = ScannedTable::default();
            let mut notice = |row: Value| {
                let algorithm = row["algorithm"].as_str().map(str::to_owned);
                table.algorithms.extend(algorithm);
                table.row_count += 1;
                stop_if(kind != EntityKind::Jwts || table.row_count == MAX_SCANNED_TOKENS)
            };
            // The agent may lack the right to read credentials. The rehearsal then does without.
            let _may_be_denied = self.lookup.source.scan(Query::All(kind), &mut notice).await;
            self.scanned_tables.insert(kind, table);
        }
        &self.scanned_tables[&kind]
    }
}
