//! The types of a behaviour file, in which `plugin try --save` keeps requests and their results.
//! Each result is split into details, such as one header, and compared with a control: the same
//! request without the tried plugins.
//!
//! Every later kctl must read these types, and the names of details and placeholders. A new field
//! needs a default and a new [`VERSION`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kctl_protocol::name::PluginName;
use serde::{Deserialize, Serialize};

use crate::run::PluginPhase;

/// The version that this kctl writes. The module `migration` converts files of former ones.
pub const VERSION: u32 = 2;

// Placeholders, which the file has in place of a detail's value.

/// The detail is present, with any value.
pub(super) const VARIES: &str = "${varies}";
/// The detail has any value, or is absent.
pub(super) const OPTIONAL: &str = "${optional}";
/// Only the control has the detail.
pub(super) const REMOVED: &str = "${removed}";

/// Values by names such as `upstream header x-user`, `client body.user.id` or `udp count`.
pub type SavedDetails = BTreeMap<String, String>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Behaviour {
    #[serde(rename = "kctl_behaviour")]
    pub version: u32,
    pub kong: SavedKong,
    /// The tried plugins, with the `VERSION` of their handlers.
    pub plugins: BTreeMap<PluginName, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub arguments: Arguments,
    /// For each plugin of the gateway, a digest of its configurations without their secrets.
    pub configurations: BTreeMap<String, String>,
    /// Errors in timers and outside of requests.
    #[serde(default, skip_serializing_if = "is_default")]
    pub background_errors: BTreeSet<SavedError>,
    /// What the plugins send, write and log outside of requests.
    #[serde(default, skip_serializing_if = "is_default")]
    pub background_outputs: SavedDetails,
    pub groups: Vec<SavedRequestGroup>,
    /// Written last, to detect a truncated file: YAML that has lost its end is often still valid.
    #[serde(default)]
    pub complete: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedKong {
    pub version: String,
    pub stand_in: bool,
}

/// The arguments of `plugin try` that set up the temporary Kong. Secrets in them are masked.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Arguments {
    /// Each is like `FIELD=VALUE`.
    #[serde(skip_serializing_if = "is_default")]
    pub fields: Vec<String>,
    /// decK files. An absolute path is cut to its last part.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub probes: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub probe_host: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub probe_headers: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub network: bool,
}

/// A generated request or a probe, followed by its variants: copies with some inputs edited.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedRequestGroup {
    pub plugin: PluginName,
    /// The route's name, or else its id.
    #[serde(default, skip_serializing_if = "is_default")]
    pub route: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub probe: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub https: bool,
    /// The id of the consumer whose configuration it tests.
    #[serde(default, skip_serializing_if = "is_default")]
    pub consumer: Option<String>,
    /// The plugins for which the requests have invented credentials.
    #[serde(default, skip_serializing_if = "is_default")]
    pub credentials: Vec<String>,
    pub requests: Vec<SavedRequest>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedRequest {
    pub name: String,
    pub method: String,
    pub path: String,
    /// Each is like `name: value`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub body: String,
    /// From `--probe-status`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expected_status: Option<u16>,
    /// `None` stands for 200 with `{"message":"Hello from the upstream"}`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub upstream_answers: Option<SavedReply>,
    /// The reply of the stub that plays the services which plugins call, such as an identity
    /// provider. `None` if it refuses connections.
    #[serde(default, skip_serializing_if = "is_default")]
    pub service_answers: Option<ServiceReply>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub series: Option<SavedSeries>,
    /// The result of each sending of the request, in order. The last stands for all later ones.
    pub results: Vec<SavedEffect>,
}

/// A series repeats one request to exceed a limit, and then tries other routes. Its requests share
/// the `id`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedSeries {
    pub id: u16,
    pub times: u16,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedReply {
    pub name: String,
    pub status: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub body: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceReply {
    pub meaning: Meaning,
    pub reply: SavedReply,
}

/// What the reply of a called service means for the plugin that has asked.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Meaning {
    Fails,
    Denies,
    Agrees,
}

/// What a request led to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedEffect {
    pub status: Status,
    /// How many of the following sendings had the same result.
    #[serde(default, skip_serializing_if = "is_default")]
    pub repeats: u16,
    /// The control's status, if the request ended in another way there.
    #[serde(default, skip_serializing_if = "is_default")]
    pub status_without_plugins: Option<Status>,
    /// The possible statuses, if the status depends on chance or on the clock.
    #[serde(default, skip_serializing_if = "is_default")]
    pub random_statuses: BTreeSet<Status>,
    pub reaches_upstream: bool,
    /// The plugin that sent the response itself, if one did.
    #[serde(default, skip_serializing_if = "is_default")]
    pub answered_by: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub errors: BTreeSet<SavedError>,
    /// The details that differ from the control.
    #[serde(default, skip_serializing_if = "is_default")]
    pub from_plugins: SavedDetails,
    /// The other details. Variants leave them out, which keeps the file small.
    #[serde(default, skip_serializing_if = "is_default")]
    pub from_kong: SavedDetails,
    #[serde(default, skip_serializing_if = "is_default")]
    pub bypass: Option<Box<SavedBypass>>,
}

/// The result of sending the request again without other plugins, such as `key-auth`, that answered
/// it themselves.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedBypass {
    pub skipped: BTreeSet<String>,
    pub result: SavedEffect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The connection closed before the end of the response.
    Incomplete,
    Timeout,
    /// Kong's worker or a plugin server ended.
    Crash,
    #[serde(untagged)]
    Code(u16),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedError {
    pub plugin: String,
    pub phase: PluginPhase,
    /// The error's first line, with `…` for paths and numbers. Each Kong has its own wording, so
    /// only the copy of this text among the logged lines is compared.
    pub message: String,
}

impl fmt::Display for SavedKong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.stand_in {
            f.write_str("the stand-in for ")?;
        }
        write!(f, "Kong {}", self.version)
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
