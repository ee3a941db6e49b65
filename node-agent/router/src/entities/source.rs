//! The trait through which this crate reads the entities of one workspace: from the Admin API, a
//! declarative file or a data plane's cache. A row is the JSON of one entity.

use std::ops::ControlFlow;

use async_trait::async_trait;
use kctl_protocol::spec::Failure;
use serde_json::Value;

/// The kinds of entities that kctl reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntityKind {
    Services,
    Routes,
    Plugins,
    Vaults,
    Consumers,
    Acls,
    KeyAuths,
    BasicAuths,
    HmacAuths,
    Jwts,
    Partials,
    /// Which plugin uses which partial. The Admin API has these links in the plugins instead.
    PartialLinks,
    Licences,
}

impl EntityKind {
    /// The kinds in a workspace. Licences belong to the whole gateway.
    pub const ALL: [Self; 12] = [
        Self::Services,
        Self::Routes,
        Self::Plugins,
        Self::Vaults,
        Self::Consumers,
        Self::Acls,
        Self::KeyAuths,
        Self::BasicAuths,
        Self::HmacAuths,
        Self::Jwts,
        Self::Partials,
        Self::PartialLinks,
    ];

    /// Its name in a declarative configuration and in a data plane's cache.
    pub fn table(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::Routes => "routes",
            Self::Plugins => "plugins",
            Self::Vaults => "vaults",
            Self::Consumers => "consumers",
            Self::Acls => "acls",
            Self::KeyAuths => "keyauth_credentials",
            Self::BasicAuths => "basicauth_credentials",
            Self::HmacAuths => "hmacauth_credentials",
            Self::Jwts => "jwt_secrets",
            Self::Partials => "partials",
            Self::PartialLinks => "plugins_partials",
            Self::Licences => "licenses",
        }
    }

    /// Its name in the paths of the Admin API.
    pub fn endpoint(self) -> &'static str {
        match self {
            Self::KeyAuths => "key-auths",
            Self::BasicAuths => "basic-auths",
            Self::HmacAuths => "hmac-auths",
            Self::Jwts => "jwts",
            _ => self.table(),
        }
    }

    pub fn is_credential(self) -> bool {
        matches!(
            self,
            Self::KeyAuths | Self::BasicAuths | Self::HmacAuths | Self::Jwts
        )
    }

    pub(super) fn from_table(table: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.table() == table)
    }
}

/// The rows that a scan asks for. Services and consumers are given by id.
#[derive(Clone, Copy, Debug)]
pub enum Query<'a> {
    All(EntityKind),
    /// All routes, for a visitor that will probably stop early.
    FirstRoutes,
    RoutesOfService(&'a str),
    AclsOfConsumer(&'a str),
}

/// Gets each row of a scan, and says whether the scan goes on.
pub type Visitor<'a> = dyn FnMut(Value) -> ControlFlow<()> + Send + 'a;

#[async_trait]
pub trait EntitySource: Sync {
    /// Passes rows to `visit` until it breaks. A kind that this Kong lacks has no rows.
    async fn scan(&self, query: Query<'_>, visit: &mut Visitor<'_>) -> Result<(), Failure>;

    /// Finds a row by its id, its username, or the key of a JWT issuer. `key` must be no secret,
    /// because Kong may log it.
    async fn get(&self, kind: EntityKind, key: &str) -> Result<Option<Value>, Failure>;

    /// Whether Kong has yet to hash the passwords in these rows.
    fn has_plain_passwords(&self) -> bool {
        false
    }
}

/// Passes all rows to `visit`.
pub async fn for_each_row(
    source: &dyn EntitySource,
    query: Query<'_>,
    mut visit: impl FnMut(Value) + Send,
) -> Result<(), Failure> {
    let mut visit_all = |row| {
        visit(row);
        ControlFlow::Continue(())
    };
    source.scan(query, &mut visit_all).await
}

pub async fn read_all(source: &dyn EntitySource, query: Query<'_>) -> Result<Vec<Value>, Failure> {
    let mut rows = Vec::new();
    for_each_row(source, query, |row| rows.push(row)).await?;
    Ok(rows)
}

pub fn stop_if(is_done: bool) -> ControlFlow<()> {
    if is_done {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}
