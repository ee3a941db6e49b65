//! A plugin's [`Scope`], and the objects of Kong that it refers to.
//!
//! A plugin can be limited to a service, a route, a consumer or a consumer group; these are called
//! *objects* here. Users refer to them by name or id, and Kong only by id. [`ScopeIndex`]
//! translates in both directions.

mod index;

use serde::{Deserialize, Serialize};

pub use index::{ResolveError, ScopeIndex};

/// The prefix of a reference to a consumer by its `custom_id`. Without it, the custom id could be
/// taken for the username of another consumer.
pub const CUSTOM_ID: &str = "custom_id=";

pub fn by_custom_id(custom_id: &str) -> String {
    format!("{CUSTOM_ID}{custom_id}")
}

/// One of the four things that a plugin can be limited to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScopeKind {
    Service,
    Route,
    Consumer,
    ConsumerGroup,
}

impl ScopeKind {
    pub const ALL: [Self; 4] = [
        Self::Service,
        Self::Route,
        Self::Consumer,
        Self::ConsumerGroup,
    ];

    /// The name of the field in Kong.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Route => "route",
            Self::Consumer => "consumer",
            Self::ConsumerGroup => "consumer_group",
        }
    }

    pub(crate) fn from_field(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }

    /// The message for a `reference` that means no object of this kind.
    pub fn describe_unknown(self, reference: &str) -> String {
        format!("Kong has no {} `{reference}`", self.display_name())
    }

    /// The name for people.
    pub fn display_name(self) -> &'static str {
        if self == Self::ConsumerGroup {
            "consumer group"
        } else {
            self.as_str()
        }
    }
}

/// What a plugin applies to, each by name (username for consumers) or id. All empty: every request.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Scope {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer_group: Option<String>,
}

impl Scope {
    pub fn is_global(&self) -> bool {
        *self == Self::default()
    }

    pub fn from_fn(reference_for: impl FnMut(ScopeKind) -> Option<String>) -> Self {
        let [service, route, consumer, consumer_group] = ScopeKind::ALL.map(reference_for);
        Self {
            service,
            route,
            consumer,
            consumer_group,
        }
    }

    pub fn get(&self, kind: ScopeKind) -> Option<&str> {
        match kind {
            ScopeKind::Service => self.service.as_deref(),
            ScopeKind::Route => self.route.as_deref(),
            ScopeKind::Consumer => self.consumer.as_deref(),
            ScopeKind::ConsumerGroup => self.consumer_group.as_deref(),
        }
    }

    /// The references that are set, each with its kind.
    pub fn parts(&self) -> impl Iterator<Item = (ScopeKind, &str)> {
        ScopeKind::ALL
            .into_iter()
            .filter_map(|kind| Some((kind, self.get(kind)?)))
    }

    /// For people: `cors for route r-7`, or `global cors`.
    pub fn subject(&self, plugin: &str) -> String {
        if self.is_global() {
            format!("global {plugin}")
        } else {
            format!("{plugin} for {}", self.describe())
        }
    }

    /// For people: `route r-7, consumer ana`, or `global`.
    pub fn describe(&self) -> String {
        let parts: Vec<_> = self
            .parts()
            .map(|(kind, text)| format!("{} {text}", kind.display_name()))
            .collect();
        if parts.is_empty() {
            "global".to_owned()
        } else {
            parts.join(", ")
        }
    }

    pub fn set(&mut self, kind: ScopeKind, value: Option<String>) {
        match kind {
            ScopeKind::Service => self.service = value,
            ScopeKind::Route => self.route = value,
            ScopeKind::Consumer => self.consumer = value,
            ScopeKind::ConsumerGroup => self.consumer_group = value,
        }
    }
}

/// A service, consumer or consumer group. Reads the rows of the Admin API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    pub id: String,
    /// The username of a consumer. Kong allows objects without a name.
    #[serde(default, alias = "username")]
    pub name: Option<String>,
    #[serde(default)]
    pub custom_id: Option<String>,
}

/// A route. Reads the rows of the Admin API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScopeRoute {
    pub id: String,
    #[serde(default)]
    pub name: Option<String>,
    #[serde(default)]
    pub service: Option<Id>,
    #[serde(default)]
    pub protocols: Box<[String]>,
}

/// A reference as Kong writes it: `{"id": "…"}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Id {
    pub id: String,
}

/// What plugins can be limited to in a Kong. Consumers that nothing refers to may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScopeObjects {
    #[serde(default)]
    pub services: Vec<Object>,
    #[serde(default)]
    pub routes: Vec<ScopeRoute>,
    #[serde(default)]
    pub consumers: Vec<Object>,
    /// Empty for Kong without Enterprise: it has none.
    #[serde(default)]
    pub consumer_groups: Vec<Object>,
}

/// A service, route, consumer or consumer group of a decK file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredObject {
    pub kind: ScopeKind,
    pub name: Option<String>,
    pub id: Option<String>,
    pub custom_id: Option<String>,
}

impl DeclaredObject {
    /// The texts with which a plugin can refer to it, the usual one first.
    pub fn references(&self) -> impl Iterator<Item = String> {
        let prefixed = self.custom_id.as_deref().map(by_custom_id);
        [
            self.name.clone(),
            self.id.clone(),
            prefixed,
            self.custom_id.clone(),
        ]
        .into_iter()
        .flatten()
    }
}
