//! The plan of a rehearsal: the declarative configurations of its Kongs, and the requests. It holds
//! secrets, and never leaves the node.
//!
//! A rehearsal has two sides, each with its own Kong: the gateway before the change (former) and
//! after it (new). The declarative configuration that a side loads is its document.
//!
//! kctl generates requests for each distinct configuration of a plugin, and the user may add probes
//! with `--probe`. These are the base requests. While the Kongs run, [`crate::explore`] appends
//! variants: edited copies of a base request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kctl_protocol::intent::Effect;
use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::rehearsal::RehearsalGap;
use serde_json::Value;

use crate::explore::RequestSeries;
use crate::run::{PluginInput, Run};
use crate::stubs::StubAnswers;

#[derive(Clone, Debug, Default)]
pub struct RehearsalPlan {
    pub subject: RehearsalSubject,
    /// The former side's document; the new side has [`Self::document_of_new_side`]. Each kind of
    /// entity is a list at the top.
    pub document: Value,
    /// The document's routes, by id.
    pub routes: BTreeMap<String, PlannedRoute>,
    /// In the order of sending: generated requests, probes, and then variants.
    pub requests: Vec<PlannedRequest>,
    /// An entry for each plugin that is upgraded, or has changed configurations.
    pub coverage: BTreeMap<PluginName, Coverage>,
    /// Further values that a report must not quote, such as those of Kong's variables.
    pub secrets: Vec<String>,
    /// The values that the node knows to be secret. A report hides them even as a header's name.
    pub known_secrets: Vec<String>,
    /// The ports of the node's proxy, for the commands that repeat a request.
    pub proxy_ports: ProxyPorts,
    /// The node's `client_body_buffer_size`; `None` stands for Kong's default.
    pub body_buffer_bytes: Option<usize>,
    /// The parts of requests that plugins have read. If curl would add such a header by itself,
    /// the report's `curl` command turns that header off.
    pub read_inputs: BTreeSet<PluginInput>,
    /// The consumers that configurations name, and that the gateway lacks.
    pub absent_consumers: BTreeSet<String>,
}

impl RehearsalPlan {
    /// The declarative configuration of the new side.
    pub fn document_of_new_side(&self) -> &Value {
        match &self.subject {
            RehearsalSubject::Releases => &self.document,
            RehearsalSubject::ReleasesAndValues(new) | RehearsalSubject::Configurations(new) => new,
        }
    }

    /// The position of a variant's base request. For a base request, returns `position` itself.
    pub(crate) fn find_base(&self, position: usize) -> usize {
        let variant = self.requests[position].variant.as_ref();
        variant.map_or(position, |variant| variant.base)
    }

    /// Whether the request at `position` lacks credentials, and another one for the same plugin,
    /// route and consumer has invented ones. The other request gets past Kong's authentication, so
    /// this one need not be sent again with the auth plugins turned off.
    pub fn is_also_sent_with_credentials(&self, position: usize) -> bool {
        let base = &self.requests[self.find_base(position)];
        let mut with_credentials = self
            .requests
            .iter()
            .filter(|other| !other.credentials.is_empty());
        base.credentials.is_empty() && with_credentials.any(|other| other.shares_sample_with(base))
    }

    pub(crate) fn changes_configs(&self) -> bool {
        matches!(self.subject, RehearsalSubject::Configurations(_))
    }

    /// Whether the plugin is upgraded, or has changed configurations.
    pub(crate) fn changes_plugin(&self, plugin: &str) -> bool {
        self.coverage.keys().any(|name| name.as_str() == plugin)
    }

    /// The former document, and the new one if the sides differ.
    pub(crate) fn list_documents(&self) -> Vec<&Value> {
        match &self.subject {
            RehearsalSubject::Releases => vec![&self.document],
            _ => vec![&self.document, self.document_of_new_side()],
        }
    }

    /// Fills [`Self::read_inputs`].
    pub fn note_inputs(&mut self, runs: [&Run; 2]) {
        for exchange in runs.iter().flat_map(|run| run.exchanges.values().flatten()) {
            // If another plugin, such as `key-auth`, answered before the tested one could run, the
            // request was sent again with that plugin turned off.
            let last_attempt = exchange.bypass_or_self();
            self.read_inputs.extend(last_attempt.inputs.iter().cloned());
        }
    }
}

/// What differs between the two sides of a rehearsal. The `Value` is the new side's document, which
/// has the same routes, consumers and credentials as the former one.
#[derive(Clone, Debug, Default)]
pub enum RehearsalSubject {
    /// Only the code of plugins.
    #[default]
    Releases,
    /// The code of plugins, and configurations that the user has edited to suit it. This still
    /// counts as an upgrade, not as a change of configurations.
    ReleasesAndValues(Value),
    /// The configurations of plugins, and perhaps their code too.
    Configurations(Value),
}

/// Each port with the address at which the node reaches it. `None` stands for Kong's default.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProxyPorts {
    pub http: Option<SocketAddr>,
    pub https: Option<SocketAddr>,
}

#[derive(Clone, Debug, Default)]
pub struct PlannedRoute {
    /// Its name, or else its id.
    pub label: String,
    /// All plugins that apply to it on the real gateway, before or after the change, even if the
    /// documents leave them out.
    pub plugins: BTreeSet<String>,
    /// The plugins that apply only after the change.
    pub added: BTreeSet<String>,
    /// The effects that the change asks for on this route, each with the plugin whose denials begin
    /// or end.
    pub asked: BTreeSet<(String, Effect)>,
    /// The plugins that the document leaves out, although other plugins could read their results.
    /// Each has its priority, if kctl knows it.
    pub left_out: BTreeMap<String, Option<i64>>,
    /// The document's copy of the route lacks a regular expression of the real one. Plugins then
    /// miss the parts of the path that it captures.
    pub has_lost_captures: bool,
}

/// How many configurations one plugin has, and which of them the plan leaves out.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    /// The number of its enabled configurations. For [`RehearsalSubject::Configurations`], only the
    /// changed ones count.
    pub configurations: u32,
    /// Why some configurations or probes have no request.
    pub gaps: Vec<RehearsalGap>,
}

#[derive(Clone, Debug)]
pub struct PlannedRequest {
    /// The plugin that it tests.
    pub plugin: PluginName,
    pub origin: RequestOrigin,
    /// Method, path and headers; generated requests use this type too. The host defaults to
    /// `localhost`.
    pub head: Probe,
    pub body: String,
    /// Kong treats it as if it had arrived over TLS.
    pub is_https: bool,
    /// The credentials in `head` that are valid only in the rehearsal's Kongs.
    pub credentials: Vec<InventedCredential>,
    /// What the fake upstream and the fake services that plugins call will answer.
    pub stubs: StubAnswers,
    /// `None` for a base request.
    pub variant: Option<crate::explore::Variant>,
}

/// A credential that takes a request past one of Kong's own plugins for authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InventedCredential {
    /// Such as `key-auth`.
    pub plugin: String,
    /// The headers or arguments that carry it.
    pub inputs: Vec<PluginInput>,
    pub holder: ClientKind,
}

/// The kind of client that a credential stands for. A change may treat each kind differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientKind {
    #[default]
    Usual,
    /// It sends the credential as the new configuration wants it, unlike today's clients.
    Migrated,
    /// The former `acl` admits its group, and the new one denies it.
    NewlyDenied,
    /// The same, but the new `acl` admits another group in its place. That may be a typo.
    Replaced,
    /// The former `acl` denies its group, and the new one names it as allowed.
    NewlyAdmitted,
    /// The former `acl` denies its group, and the new one admits it without naming it.
    NoLongerDenied,
    /// It sends the credential in a less usual place.
    Elsewhere,
    /// Its token has this algorithm, as those of some real consumers do.
    Signing(&'static str),
}

impl PlannedRequest {
    /// Its headers, path and body, and the bodies of its stubs' answers.
    pub(crate) fn list_texts(&self) -> Vec<String> {
        let service = self.stubs.service.reply();
        let replies = service.into_iter().chain([&self.stubs.upstream]);
        let headers = self.head.headers.iter();
        headers
            .map(|(name, value)| format!("{name}: {value}"))
            .chain([self.head.path.clone(), self.body.clone()])
            .chain(replies.map(|reply| reply.body.clone()))
            .collect()
    }

    /// The configuration that a generated request tests; `None` for a probe.
    pub fn sample(&self) -> Option<&Sample> {
        match &self.origin {
            RequestOrigin::Generated(sample) => Some(sample),
            RequestOrigin::Probe => None,
        }
    }

    /// Whether both were generated for the same plugin, route and consumer.
    pub(crate) fn shares_sample_with(&self, other: &Self) -> bool {
        let (Some(own), Some(others)) = (self.sample(), other.sample()) else {
            return false;
        };
        self.plugin == other.plugin
            && own.route_id == others.route_id
            && own.consumer_id == others.consumer_id
    }

    /// Set if the request belongs to a series: requests that are repeated to exceed a limit.
    pub fn series(&self) -> Option<&RequestSeries> {
        self.variant.as_ref()?.series.as_ref()
    }

    /// How often it is sent in a row.
    pub fn times(&self) -> usize {
        self.series().map_or(1, |series| series.times)
    }

    /// Whether the Kongs skip time after this request, so that the plugins' timers run. They do not
    /// after a base request or in a series, which must see the state that earlier requests left.
    pub fn runs_timers(&self) -> bool {
        self.variant.is_some() && self.series().is_none()
    }

    pub fn is_probe(&self) -> bool {
        self.origin == RequestOrigin::Probe
    }

    /// The consumer as whom the rehearsal authenticates the request, without any credential.
    pub fn consumer_id(&self) -> Option<&str> {
        if !self.credentials.is_empty() {
            return None;
        }
        self.sample()?.consumer_id.as_deref()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestOrigin {
    /// kctl made it up.
    Generated(Sample),
    /// The user gave it. Kong's router finds its route.
    Probe,
}

/// One distinct configuration of a plugin, with a route on which Kong uses it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sample {
    pub route_id: String,
    /// For the configuration of a consumer. Kong treats the request as that consumer's.
    pub consumer_id: Option<String>,
    /// It tests nothing new, because another route has the same configuration and plugins.
    pub is_spare: bool,
    /// How many equal configurations this sample covers. If they are tested on several routes, only
    /// the first sample counts them and the others have 0, so that a sum counts each once.
    pub configurations: u32,
}
