//! What one Kong did with the requests of a rehearsal. A run holds secrets, and never leaves the
//! node.
//!
//! A [`Run`] has an [`Exchange`] for each time that a request was sent, and an exchange has a
//! [`Call`] for each handler of a plugin that ran. For the plugins under test, a run also records
//! what they read and sent, and which of their lines ran.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::secret::KongText;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::outputs::Outputs;

/// The record of one Kong, from its start to its end.
#[derive(Clone, Debug, Default)]
pub struct Run {
    /// In the order in which Kong calls them.
    pub plugins: Vec<ObservedPlugin>,
    /// Plugins that this Kong lacked, because it had neither their files nor their servers.
    pub unserved_plugins: BTreeSet<String>,
    /// Calls outside of requests: `init_worker`, `configure` and their timers.
    pub background: Vec<Call>,
    /// Kong's error log up to the first request, and the output of plugin servers.
    pub start_log: String,
    /// By the request's position in the plan, one for each time that it was sent. A run that ends
    /// early lacks requests.
    pub exchanges: BTreeMap<usize, Vec<Exchange>>,
    /// The Lua files of each tested plugin, by their display names, such as `handler.lua`. A
    /// plugin whose lines are not measured has no entry.
    pub sources: BTreeMap<String, BTreeMap<String, SourceFile>>,
    /// The lines that ran outside of requests, also while modules loaded.
    pub background_lines: Lines,
    /// What plugins sent, wrote and logged outside of requests. Excludes timers that fired by
    /// themselves after their delay, rather than when the rehearsal ran them.
    pub background_outputs: Outputs,
    /// Why the run lacks requests, if it does.
    pub early_end: Option<EarlyEnd>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlyEnd {
    TimeLimit,
    HangOrCrash,
}

/// Numbers of lines, from 1, by plugin and file as in [`Run::sources`].
pub type Lines = BTreeMap<String, BTreeMap<String, BTreeSet<u32>>>;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct SourceFile {
    pub text: String,
    /// The lines that can run.
    pub code_lines: BTreeSet<u32>,
    /// The strings and numbers that the code uses as values. Excludes names of fields and globals.
    pub constants: Vec<Constant>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Constant {
    pub text: String,
    pub line: u32,
}

/// Something that a tested plugin has read, and that a rehearsal can vary. Names of headers are in
/// lower case. The name of a nested field has dots.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(tag = "kind", content = "name", rename_all = "snake_case")]
pub enum PluginInput {
    Method,
    Path,
    Header(String),
    /// All headers at once.
    Headers,
    Argument(String),
    /// The whole query.
    Arguments,
    Cookie(String),
    Body,
    BodyField(String),
    UpstreamStatus,
    UpstreamHeader(String),
    UpstreamBody,
    UpstreamField(String),
    /// The plugin has tried to connect to a service.
    Service,
    /// A field in that service's answer.
    ServiceField(String),
    /// The plugin has set a timer that is not due yet.
    Timers,
    /// The plugin has written to a shared dictionary, or to a variable that outlasts the request.
    State,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ObservedPlugin {
    pub name: String,
    /// The handler's `VERSION`.
    pub version: String,
    /// The handler's `PRIORITY`, rounded down.
    pub priority: Option<i64>,
    /// The defaults of a tested plugin's schema, in the form of its `config`.
    pub defaults: Value,
}

/// One request on its way through Kong.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub answer: ClientResponse,
    /// `None` if the request did not reach the upstream.
    pub upstream: Option<UpstreamRequest>,
    /// What the tested plugins and their timers sent, wrote and logged.
    pub outputs: Outputs,
    /// `None` if no route matched, or if the worker could not tell any more.
    pub route_id: Option<String>,
    pub calls: Vec<Call>,
    /// What the tested plugins read, in the order of the first reading.
    pub inputs: Vec<PluginInput>,
    /// The lines of the tested plugins that ran.
    pub lines: Lines,
    /// Kong's error log meanwhile, and the output of plugin servers.
    pub log: String,
    /// The repeat of the request, if another plugin than the tested one answered it.
    pub bypass: Option<Box<Bypass>>,
}

/// The same request again, with the plugins turned off that answered before the tested one could
/// run. So a request without credentials can still reach a plugin behind `key-auth`.
#[derive(Clone, Debug)]
pub struct Bypass {
    pub skipped: BTreeSet<String>,
    pub exchange: Exchange,
}

/// What the client got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientResponse {
    Response {
        status: u16,
        message: Message,
    },
    /// The connection closed before the end of the response.
    Broken,
    TimedOut,
    /// Kong's worker or a plugin server ended.
    Crashed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// With names in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpstreamRequest {
    /// Where Kong would have sent it, such as `https://orders:443`.
    pub address: String,
    pub method: String,
    /// With the query.
    pub path: String,
    pub message: Message,
}

/// One call of a plugin's handler, or of a timer that the handler has set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Call {
    pub plugin: String,
    pub phase: PluginPhase,
    pub is_timer: bool,
    /// The plugin answered the request in place of the upstream.
    pub has_answered: bool,
    /// An uncaught error, as Lua words it.
    pub error: Option<KongText>,
    /// The texts in the plugin's configuration, including values from vaults. Recorded only if the
    /// call has an error or an output, which may quote them.
    pub secrets: Vec<String>,
    /// The plugin has looked for this consumer of its configuration, which the node lacks.
    pub absent_consumer: Option<String>,
    /// What the call used that the rehearsal lacks or fakes, until it returned, answered or threw.
    pub needs: BTreeSet<MissingPart>,
}

impl Call {
    /// The error with its secrets, for the parsers of this crate.
    pub(crate) fn expose_error(&self) -> Option<&str> {
        self.error.as_ref().map(KongText::expose)
    }
}

/// In the order in which Kong runs them. The names are stored in files, so keep them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PluginPhase {
    /// Kong loads the plugin's modules, or its server starts.
    Load,
    InitWorker,
    Configure,
    Rewrite,
    #[default]
    Access,
    Response,
    HeaderFilter,
    BodyFilter,
    Log,
}

/// Something that a plugin used, and that a rehearsal lacks or invents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MissingPart {
    /// A socket that the rehearsal's sandbox refused.
    Network,
    /// A TCP connection to another server. The rehearsal imitates it, or refuses the connection.
    Service,
    Database,
    /// Write access outside the scratch prefix.
    Files,
    /// The status of the upstream's answer.
    UpstreamStatus,
    /// The headers or the body of the upstream's answer.
    UpstreamAnswer,
    /// The data of the authenticated consumer or credential.
    Consumer,
    /// The facts of a TLS handshake.
    Handshake,
    /// The captures of the route's path.
    Captures,
    /// A value that the plugin read but did not find, and that another plugin may set on the real
    /// gateway: in `kong.ctx.shared`, or in a header of the response.
    SharedValue,
    /// An environment variable that the node's Kong has, and a scratch Kong must not inherit.
    Variable,
    /// A setting in `kong.configuration` that has another value on the node.
    Setting,
}

impl MissingPart {
    /// Continues "the plugin needs".
    pub fn describe(self) -> &'static str {
        match self {
            Self::Network | Self::Service => "the network",
            Self::Database => "Kong's database",
            Self::Files => "the node's files or sockets",
            Self::UpstreamStatus | Self::UpstreamAnswer => "the real upstream",
            Self::Consumer => "a real consumer",
            Self::Handshake => "a TLS handshake",
            Self::Captures => "the captures of the route",
            Self::SharedValue => "a value from another plugin",
            Self::Variable => "a variable of the node's Kong",
            Self::Setting => "a setting of the node's Kong",
        }
    }
}

impl Run {
    /// The exchanges of the request at this position in the plan.
    pub fn exchanges_of(&self, index: usize) -> &[Exchange] {
        self.exchanges.get(&index).map_or(&[], Vec::as_slice)
    }

    /// All exchanges, including the bypasses.
    pub(crate) fn list_exchanges(&self) -> impl Iterator<Item = &Exchange> {
        self.exchanges.values().flatten().flat_map(|exchange| {
            let bypassed = exchange.bypass.as_ref().map(|bypass| &bypass.exchange);
            std::iter::once(exchange).chain(bypassed)
        })
    }

    pub(crate) fn find_plugin(&self, name: &str) -> Option<&ObservedPlugin> {
        self.plugins.iter().find(|loaded| loaded.name == name)
    }
}

impl Exchange {
    /// The repeat without the plugins that answered first, or this exchange if there was none.
    pub fn bypass_or_self(&self) -> &Self {
        self.bypass.as_ref().map_or(self, |bypass| &bypass.exchange)
    }

    /// Whether another plugin than `plugin` answered, and the run ended before the bypass.
    pub fn lacks_bypass(&self, plugin: &str) -> bool {
        self.bypass.is_none() && self.answered_by().is_some_and(|name| name != plugin)
    }

    /// Leaves out the timers, which may or may not have run by the end of the request.
    pub(crate) fn handler_calls(&self) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(|call| !call.is_timer)
    }

    pub fn status(&self) -> Option<u16> {
        match self.answer {
            ClientResponse::Response { status, .. } => Some(status),
            ClientResponse::Broken | ClientResponse::TimedOut | ClientResponse::Crashed => None,
        }
    }

    /// The consumer that a plugin did not find on this node, if that plugin then answered 500.
    pub fn find_absent_consumer(&self) -> Option<&str> {
        let call = self.calls.iter().find(|call| call.has_answered)?;
        let consumer = call.absent_consumer.as_deref()?;
        (self.status() == Some(500)).then_some(consumer)
    }

    /// The header `location` of the client's response; empty without one.
    pub fn location(&self) -> &str {
        let ClientResponse::Response { message, .. } = &self.answer else {
            return "";
        };
        let location = message.headers.iter().find(|(name, _)| name == "location");
        location.map_or("", |(_, value)| value)
    }

    /// The plugin that answered in place of the upstream.
    pub fn answered_by(&self) -> Option<&str> {
        let call = self.calls.iter().find(|call| call.has_answered)?;
        Some(&call.plugin)
    }
}
