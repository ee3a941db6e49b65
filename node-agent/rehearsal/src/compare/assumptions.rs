//! An *assumption* is an invented or missing part of a rehearsal on which a result may depend. A
//! result without any is certain: a client can cause it on the real gateway.

use std::collections::BTreeSet;

use crate::run::MissingPart;
use crate::stubs::ServiceAnswer;

pub(super) type Assumptions = BTreeSet<Assumption>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Assumption {
    /// The stub that plays the upstream sent the reply with this label.
    Upstream(String),
    /// An earlier 5xx of the stub may have tripped a circuit breaker.
    UpstreamFailedBefore,
    Service {
        plugin: String,
        answer: ServiceAnswer,
    },
    Lacks {
        plugin: String,
        need: MissingPart,
    },
    /// The plugin may have failed to fetch its keys or rules.
    LacksInBackground {
        plugin: String,
        need: MissingPart,
    },
    /// A plugin of the real route was skipped, left out, or had no server.
    Without(String),
    /// A plugin read the consumer of an invented credential.
    InventedConsumer,
    /// The rehearsal authenticated the request itself, which no client can do.
    ForcedConsumer,
    /// The new release passes a probe that the former one denied, perhaps only because the
    /// rehearsal lacks its service. That is harm only if the probe's credentials are invalid.
    InvalidProbe,
    /// The rehearsal's declarative file has no configuration of the plugin, but the real gateway
    /// may have one on another route.
    Unconfigured(String),
}

impl Assumption {
    /// A clause for the report, which follows "if".
    pub fn describe(&self) -> String {
        match self {
            Self::Upstream(label) => format!("the upstream answers {label}"),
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

    /// Why a request counts as not rehearsed; `None` if the rehearsal has a substitute for this
    /// part.
    pub fn describe_gap(&self) -> Option<String> {
        match self {
            // The rehearsal's Kong has the setting too, only with another value than the node's.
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

    /// Whether it is about a lookup, whose result a plugin may cache for later requests.
    pub fn may_be_cached(&self) -> bool {
        match self {
            Self::Service { .. } | Self::LacksInBackground { .. } => true,
            Self::Lacks { need, .. } => is_resource(*need),
            _ => false,
        }
    }
}

/// Whether the need is for something outside of Kong's worker, rather than a fact of one request.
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
