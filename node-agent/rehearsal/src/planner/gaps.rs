//! Collects the plugin configurations and the user's probes that cannot be rehearsed. Those with
//! the same reason share one line of the report.

use std::collections::BTreeMap;

use kctl_kong_config::Scope;
use kctl_kong_config::scope::ScopeKind;
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::RehearsalGap;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntityKind, row};

use super::affected::MAX_ROUTES;
use super::catalog::RehearsedConfig;
use super::credentials::MAX_SCANNED_KEYS;
use super::lookup::Lookup;
use super::probes::MAX_ROUTES_OF_PROBE;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GapReason {
    /// The plugin has more distinct configurations than this limit.
    OverLimit(usize),
    ManyRoutes,
    LeftOut,
    OtherWorkspace,
    NotHttp,
    ConsumerGroup,
    RemoteVault,
    MissingPartial,
    NoRoute,
    NoEffect,
    MissingParent,
    NoConsumer,
    ServiceDisabled,
    ProbeWithoutRoute,
    ProbeWithManyRoutes,
    ManyKeys,
    UnreadableCredentials,
}

impl GapReason {
    /// Continues "not rehearsed, because …".
    fn describe(self, plugin: &PluginName) -> String {
        match self {
            Self::OverLimit(limit) => {
                format!("the limit is {limit} distinct configurations of a plugin")
            }
            Self::ManyRoutes => format!("kctl takes a sample of at most {MAX_ROUTES} routes"),
            Self::LeftOut => format!("{plugin} needs its real storage or service"),
            Self::OtherWorkspace => "a rehearsal covers only one workspace".into(),
            Self::NotHttp => "a rehearsal sends no gRPC or stream traffic".into(),
            Self::ConsumerGroup => "a rehearsal has no consumer groups".into(),
            Self::RemoteVault => "the configuration needs a vault other than env".into(),
            Self::MissingPartial => "kctl cannot resolve its partials".into(),
            Self::NoRoute => "no HTTP route uses the configuration".into(),
            Self::NoEffect => format!("this change of {plugin} affects no HTTP route"),
            Self::MissingParent => "its route, service or consumer does not exist yet".into(),
            Self::NoConsumer => "the consumer was not found".into(),
            Self::ServiceDisabled => "the service is disabled".into(),
            Self::ProbeWithoutRoute => "no HTTP route matches it".into(),
            Self::ProbeWithManyRoutes => {
                format!("more than {MAX_ROUTES_OF_PROBE} routes may match it")
            }
            Self::ManyKeys => format!("its key is not among Kong's first {MAX_SCANNED_KEYS}"),
            Self::UnreadableCredentials => "Kong's credentials could not be read".into(),
        }
    }
}

/// What is not rehearsed.
enum Subject {
    Text(String),
    /// The configuration with this scope. Naming it costs a request to Kong, so that is put off.
    Config(Scope),
}

/// For each reason: the first subject, which the report names, and the number of all.
#[derive(Default)]
pub struct Gaps {
    by_reason: BTreeMap<GapReason, (Subject, usize)>,
}

impl Gaps {
    pub fn add(&mut self, reason: GapReason, place: String) {
        self.add_subject(reason, Subject::Text(place));
    }

    pub fn add_configs(&mut self, reason: GapReason, configs: &[&RehearsedConfig]) {
        for config in configs {
            self.add_subject(reason, Subject::Config(config.scope.clone()));
        }
    }

    fn add_subject(&mut self, reason: GapReason, subject: Subject) {
        let (_, count) = self.by_reason.entry(reason).or_insert((subject, 0));
        *count += 1;
    }

    pub async fn describe(
        self,
        lookup: &Lookup<'_>,
        plugin: &PluginName,
    ) -> Result<Vec<RehearsalGap>, Failure> {
        let mut gaps = Vec::new();
        for (reason, (first, count)) in self.by_reason {
            let mut place = match first {
                Subject::Text(text) => row::printable(&text),
                Subject::Config(scope) => describe_scope(lookup, &scope).await?,
            };
            if count > 1 {
                place = format!("{place} and {} more", count - 1);
            }
            gaps.push(RehearsalGap {
                place,
                reason: reason.describe(plugin),
            });
        }
        Ok(gaps)
    }
}

/// Names a configuration by the first entity that it is attached to, such as `route pay`.
async fn describe_scope(lookup: &Lookup<'_>, scope: &Scope) -> Result<String, Failure> {
    let names = lookup.catalog.scope_names.get(scope).unwrap_or(scope);
    let parts = [
        (ScopeKind::Route, EntityKind::Routes),
        (ScopeKind::Service, EntityKind::Services),
        (ScopeKind::Consumer, EntityKind::Consumers),
    ];
    for (part, kind) in parts {
        if let Some(id) = scope.get(part) {
            let label = match lookup.get(kind, id).await? {
                Some(found) => row::label(&found),
                None => row::printable(names.get(part).unwrap_or(id)),
            };
            return Ok(format!("{} {label}", part.as_str()));
        }
    }
    Ok(match &names.consumer_group {
        Some(name) => format!("consumer group {}", row::printable(name)),
        None => "the global configuration".into(),
    })
}
