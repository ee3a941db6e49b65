//! The *outputs* of a plugin: all that it does besides changing a request and its answer. They hold
//! secrets.

use kctl_kong_config::secret::KongText;
use serde::{Deserialize, Serialize};

use crate::details::Details;
use crate::run::UpstreamRequest;

/// People notice a shorter wait only in their statistics.
pub(crate) const LONG_WAIT_SECONDS: f64 = 0.5;
/// Lua often keeps the order of two arguments by chance.
const MIN_ORDERED_ARGUMENTS: usize = 3;

#[derive(Clone, Debug)]
pub enum Outputs {
    Recorded(Vec<PluginOutput>),
    /// A behaviour file has only their details.
    Restored(Details),
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct PluginOutput {
    pub channel: Channel,
    /// Such as `logs.example:514`; empty if the channel has no addresses.
    #[serde(default)]
    pub address: String,
    /// Empty for a connection that was refused.
    pub text: KongText,
    /// How often the plugin did exactly this.
    pub times: usize,
}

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

    /// Behaviour files store these words.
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

    /// `None` if the upstream got the arguments of `client_target` in their order.
    pub fn of_reordering(client_target: &str, upstream: Option<&UpstreamRequest>) -> Option<Self> {
        let mut sent = list_argument_names(client_target);
        let mut received = list_argument_names(&upstream?.path);
        sent.retain(|name| received.contains(name));
        received.retain(|name| sent.contains(name));
        (sent.len() >= MIN_ORDERED_ARGUMENTS && sent != received)
            .then(|| Self::new(Channel::Reordering, ""))
    }
}

/// Each name once.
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
