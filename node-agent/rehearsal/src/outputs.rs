//! Records the outputs of a plugin: its effects beside the content of a request and its response,
//! such as calls to services and lines in the log. They may hold secrets.

use kctl_kong_config::secret::KongText;
use serde::{Deserialize, Serialize};

use crate::details::Details;
use crate::run::UpstreamRequest;

/// A shorter sleep of a plugin is not recorded, because clients hardly notice it.
pub(crate) const LONG_WAIT_SECONDS: f64 = 0.5;
/// A plugin that rebuilds the query from a Lua table shuffles its arguments. With only two, chance
/// would often hide that, so such a query is ignored.
const MIN_ARGUMENTS_FOR_REORDERING: usize = 3;

#[derive(Clone, Debug)]
pub enum Outputs {
    /// Observed in a running Kong.
    Recorded(Vec<PluginOutput>),
    /// Read from a file of `plugin try --save`. It stores no whole outputs, only the named values
    /// that a comparison needs, such as `udp count`.
    Restored(Details),
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct PluginOutput {
    pub channel: Channel,
    /// Such as `logs.example:514`; empty if the channel has no addresses.
    #[serde(default)]
    pub address: String,
    /// What was sent, written or logged. Empty for a refused connection and for a reordering.
    pub text: KongText,
    /// How often the plugin did exactly this.
    pub times: usize,
}

/// The kind of an output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Channel {
    /// An HTTP request, or all other data of a TCP connection.
    Service,
    Udp,
    /// A write to a shared dictionary, such as `NAME incr KEY 1`.
    Dictionary,
    /// A warning or an error.
    Log,
    /// The seconds for which the request's handlers slept.
    Wait,
    /// The upstream gets the client's query arguments in another order.
    Reordering,
}

impl Channel {
    pub(crate) const ALL: [Self; 6] = [
        Self::Service,
        Self::Udp,
        Self::Dictionary,
        Self::Log,
        Self::Wait,
        Self::Reordering,
    ];

    /// Saved files have these words, so they must not change.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Udp => "udp",
            Self::Dictionary => "dictionary",
            Self::Log => "log",
            Self::Wait => "wait",
            Self::Reordering => "reordering",
        }
    }
}

impl Default for Outputs {
    fn default() -> Self {
        Self::Recorded(Vec::new())
    }
}

impl Outputs {
    /// Empty for restored outputs, whose texts were not saved.
    pub fn list_recorded(&self) -> &[PluginOutput] {
        match self {
            Self::Recorded(outputs) => outputs,
            Self::Restored(_) => &[],
        }
    }

    pub(crate) fn uses(&self, channel: Channel) -> bool {
        let mut outputs = self.list_recorded().iter();
        outputs.any(|output| output.channel == channel)
    }
}

impl PluginOutput {
    pub(crate) fn new(channel: Channel, text: &str) -> Self {
        Self {
            channel,
            address: String::new(),
            text: text.into(),
            times: 1,
        }
    }

    /// `None` for a short wait.
    pub fn of_wait(seconds: f64) -> Option<Self> {
        (seconds >= LONG_WAIT_SECONDS).then(|| Self::new(Channel::Wait, &format!("{seconds:.1}")))
    }

    /// Compares the order of the query arguments that the client sent and the upstream received.
    /// Arguments that only one of them has do not count.
    pub fn of_reordering(client_target: &str, upstream: Option<&UpstreamRequest>) -> Option<Self> {
        let mut sent = list_argument_names(client_target);
        let mut received = list_argument_names(&upstream?.path);
        sent.retain(|name| received.contains(name));
        received.retain(|name| sent.contains(name));
        (sent.len() >= MIN_ARGUMENTS_FOR_REORDERING && sent != received)
            .then(|| Self::new(Channel::Reordering, ""))
    }
}

/// The distinct names in the query of `target`, in the order of their first use.
fn list_argument_names(target: &str) -> Vec<&str> {
    let (_, query) = target.split_once('?').unwrap_or_default();
    let mut names = Vec::new();
    for pair in query.split_terminator('&') {
        let name = pair.split_once('=').map_or(pair, |(name, _)| name);
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}
