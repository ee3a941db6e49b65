//! Finds the plugin that kept a container's Kong from starting, and tells the container's log and the cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::Dialect;
use kctl_shared::codes::Code;
use kctl_shared::proto::agent as pb;

use crate::boot_gate::{Prepared, unregistered};
use crate::config::Config;
use crate::gateway::WantedPlugins;
use crate::gateway::conf::effective::Environment;
use crate::gateway::identity::Identity;
use crate::gateway::installation::cli::Cli;
use crate::gateway::logs::entry;
use crate::gateway::logs::kong_messages::{self, quote};
use crate::gateway::logs::subject::subject;

/// Kong's words for a missing plugin that its database uses, and for one in a declarative file.
const MISSING: [&str; 2] = [
    "plugin is in use but not enabled",
    "not enabled; add it to the 'plugins'",
];
/// Kong's words for a plugin that it cannot load.
const BROKEN: [&str; 2] = [
    "error loading plugin schemas",
    "error loading module 'kong.plugins.",
];
const HINT: &str = "start a member, and then this container again; \
                    or add the plugin to the image and to KONG_PLUGINS, or take it out of Kong's configuration";
/// Time limit for `kong version`.
const LIMIT: Duration = Duration::from_secs(5);

/// What the command wrote to its standard error, except about requests: clients choose parts of that.
#[derive(Debug)]
pub struct Stderr(String);

impl Stderr {
    pub fn read(copy: &Path) -> Self {
        Self(entry::without_requests(&entry::decode(
            &std::fs::read(copy).unwrap_or_default(),
        )))
    }

    fn lines_with(&self, words: &[&str]) -> impl Iterator<Item = &str> {
        self.0
            .lines()
            .filter(move |line| words.iter().any(|words| line.contains(words)))
    }

    /// How many lines say that a plugin is missing or broken.
    pub fn complaints(&self) -> usize {
        self.lines_with(&MISSING).count() + self.lines_with(&BROKEN).count()
    }

    fn missing(&self) -> BTreeSet<String> {
        self.lines_with(&MISSING).filter_map(subject).collect()
    }

    /// Kong's last error, and the plugin that it is about.
    fn culprit(&self, plugins: &WantedPlugins) -> Option<(String, String)> {
        let words = kong_messages::sentence(&self.0);
        let by_directive = || {
            let directive = words.split_once(" directive ")?;
            let is_named = |key: &str| {
                [directive.0, directive.1]
                    .into_iter()
                    .filter_map(quoted)
                    .any(|name| key.ends_with(name))
            };
            let owner = plugins
                .listed
                .iter()
                .find(|(_, release)| release.sets().any(|setting| is_named(&setting.key)));
            owner.map(|(name, _)| name.to_string())
        };
        let plugin = subject(&words).or_else(by_directive)?;
        Some((words, plugin))
    }
}

/// The first text in double quotes.
fn quoted(text: &str) -> Option<&str> {
    text.split('"').nth(1).filter(|name| !name.is_empty())
}

/// Reports the failure if a plugin caused it. If the container may lack plugins, also logs that as its last line.
pub async fn explain(config: &Config, prepared: &Prepared, stderr: &Stderr) {
    if let Some((words, plugin)) = stderr.culprit(&prepared.plugins) {
        let release = prepared
            .plugins
            .listed
            .iter()
            .find(|(name, _)| name.as_str() == plugin);
        let is_missing = stderr.missing().contains(&plugin);
        let code = if is_missing {
            Code::IN_USE_NOT_ENABLED
        } else {
            kong_messages::load_failure_code(&words, Code::START_FAILED)
        };
        let report = pb::FailedStartRequest {
            boot: None,
            kong_version: kong_version(config).await.unwrap_or_default(),
            digest: release
                .map(|(_, release)| release.digest.to_string())
                .unwrap_or_default(),
            failure: Some(pb::Failure {
                code: code.into(),
                message: quote(&words),
            }),
            plugin,
        };
        match unregistered::report(config, &report).await {
            Ok(()) => tracing::error!(
                hint = "kctl status",
                "{}: Kong does not start because of {}",
                Code::START_FAILED,
                report.plugin
            ),
            Err(fault) => {
                tracing::warn!(%fault, "cannot report that Kong does not start because of {}", report.plugin)
            }
        }
    }

    if prepared.is_incomplete {
        log_missing(stderr);
    }
}

fn log_missing(stderr: &Stderr) {
    let names = Vec::from_iter(stderr.missing()).join(", ");
    if names.is_empty() {
        tracing::warn!(
            "the command failed, and it may have lacked some of the group's plugins; its own error is above"
        );
    } else {
        tracing::error!(
            hint = HINT,
            "{}: Kong cannot start, because its configuration uses {names}, which this container did not get from a member",
            Code::IN_USE_NOT_ENABLED
        );
    }
}

async fn kong_version(config: &Config) -> Option<String> {
    let ended = Cli::new(&config.kong().ok()?.bin, Identity::own().into())
        .run(&["version"], &Environment::new(), LIMIT)
        .await
        .ok()?;
    Some(Dialect::of(&ended.stdout).ok()?.version.to_string())
}
