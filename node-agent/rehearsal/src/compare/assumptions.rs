//! Names the invented or missing parts of a rehearsal on which a result may depend. A result
//! without such an assumption is certain: a client can cause it on the real gateway.
//!
//! A rehearsal runs in a temporary Kong, where stubs play the upstream and other services.

use std::collections::BTreeSet;

use crate::run::MissingPart;
use crate::stubs::ServiceAnswer;

pub(super) type Assumptions = BTreeSet<Assumption>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Assumption {
    /// The stub that plays the upstream sent such a reply.
    Upstream { status: u16, label: String },
    /// An earlier 5xx of the stub may have tripped a circuit breaker.
    UpstreamFailedBefore,
    /// The plugin called a service, such as an identity provider, and a stub gave this answer.
    Service {
        plugin: String,
        answer: ServiceAnswer,
    },
    /// During the request, the plugin needed something that the temporary Kong does not have, such
    /// as a database or a TLS handshake.
    Lacks { plugin: String, need: MissingPart },
    /// Like `Lacks`, but outside of requests. A timer may have failed to fetch keys or rules.
    LacksInBackground { plugin: String, need: MissingPart },
    /// This plugin runs on the real route, but did not run in the rehearsal.
    Without(String),
    /// A plugin read a consumer that the rehearsal invented in order to log in.
    InventedConsumer,
    /// The rehearsal told Kong to treat the request as a consumer's, which no client can do.
    ForcedConsumer,
    /// The credentials in a probe, the user's own test request, are invalid. Only then is it wrong
    /// that the new release lets the probe pass. The former release may have denied it only because
    /// the rehearsal lacks a service, such as an identity provider.
    InvalidProbe,
    /// The temporary Kong has no configuration of this plugin, but the real gateway may have one on
    /// another route.
    Unconfigured(String),
}

impl Assumption {
    /// A clause for the report, which follows "if".
    pub fn describe(&self) -> String {
        match self {
            Self::Upstream { label, .. } => format!("the upstream answers {label}"),
            Self::UpstreamFailedBefore => "the upstream has failed before".into(),
            Self::Service { plugin, answer } => match answer.reply() {
                Some(reply) => format!("the service of {plugin} answers {}", reply.label),
                None => format!("the service of {plugin} refuses the connection"),
            },
            Self::Lacks { plugin, need } => format!("{plugin} lacks {}", need.describe()),
            Self::LacksInBackground { plugin, need } => {
                format!("{plugin} lacks {} in the background", need.describe())
            }
            Self::Without(plugin) => format!("{plugin} does not run"),
            Self::InventedConsumer => "a consumer is like the invented one".into(),
            Self::ForcedConsumer => "the consumer has no credential".into(),
            Self::InvalidProbe => "the probe's credentials are invalid".into(),
            Self::Unconfigured(plugin) => format!("{plugin} has no other configuration"),
        }
    }

    /// Whether it is only that an upstream or a service fails, which every gateway meets.
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Upstream { status, .. } => *status >= 400,
            Self::UpstreamFailedBefore => true,
            Self::Service { answer, .. } => answer.reply().is_none_or(|reply| reply.status >= 400),
            _ => false,
        }
    }

    /// Says what a plugin lacked, as the reason why a request counts as not rehearsed. Returns
    /// `None` for the assumptions with which a request still counts, such as a stub's answer.
    pub fn describe_gap(&self) -> Option<String> {
        match self {
            // The plugin did get the Kong setting that it read, only not with the node's value.
            Self::Lacks { need, .. } | Self::LacksInBackground { need, .. }
                if *need == MissingPart::Setting =>
            {
                None
            }
            Self::Lacks { plugin, need } => Some(format!("{plugin} needs {}", need.describe())),
            Self::LacksInBackground { plugin, need } => Some(format!(
                "{plugin} needs {} in the background",
                need.describe()
            )),
            _ => None,
        }
    }

    /// Whether it may affect later requests too, because a plugin may cache what it got from a
    /// service, a database or the like.
    pub fn may_be_cached(&self) -> bool {
        match self {
            Self::Service { .. } | Self::LacksInBackground { .. } => true,
            Self::Lacks { need, .. } => is_resource(*need),
            _ => false,
        }
    }
}

/// Whether `need` is the same for all requests, as the network is. A TLS handshake, for example,
/// belongs to one request.
pub(super) fn is_resource(need: MissingPart) -> bool {
    matches!(
        need,
        MissingPart::Network
            | MissingPart::Service
            | MissingPart::Database
            | MissingPart::Files
            | MissingPart::Variable
            | MissingPart::Setting
    )
}
