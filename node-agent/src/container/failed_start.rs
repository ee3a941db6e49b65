//! Finds the plugin that kept a container's Kong from starting, in Kong's standard error.
//!
//! No agent runs yet at that time. So `kctl node-agent run`, the container's first process, names
//! the plugin in the container's log, and reports it to the cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::environment::Environment;
use kctl_kong::identity::KongIdentity;
use kctl_kong::installation::cli::KongCli;
use kctl_kong::logs::entry;
use kctl_kong::logs::kong_messages::{self, quote};
use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::phrases;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::agent as pb;
use kctl_reconcile::wanted::WantedPlugins;

use crate::boot_gate::{BootOutcome, unregistered};
use crate::config::NodeAgentConfig;

/// Kong's words for a missing plugin that its database uses, and for one in a declarative file.
const MISSING_PLUGIN_PHRASES: [&str; 2] = [
    phrases::PLUGIN_IN_USE_NOT_ENABLED,
    phrases::DECLARED_NOT_ENABLED,
];
/// Kong's words for a plugin that it cannot load.
const BROKEN_PLUGIN_PHRASES: [&str; 2] = [
    phrases::PLUGINS_DO_NOT_LOAD,
    phrases::PLUGIN_MODULE_DOES_NOT_LOAD,
];
const HINT: &str = "start a member, and then this container again; or add the plugin to the \
     image and to KONG_PLUGINS, or take it out of Kong's configuration";
/// Time limit for `kong version`.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// What the command wrote to its standard error. Lines about requests are left out, because clients
/// control parts of their text.
#[derive(Debug)]
pub struct Stderr {
    text: String,
}

impl Stderr {
    /// Reads the file into which the stream is copied.
    pub fn read(copy: &Path) -> Self {
        let bytes = std::fs::read(copy).unwrap_or_default();
        let text = entry::without_requests(&entry::decode(&bytes));
        Self { text }
    }

    fn lines_with(&self, phrases: &[&str]) -> impl Iterator<Item = &str> {
        self.text
            .lines()
            .filter(move |line| phrases.iter().any(|phrase| line.contains(phrase)))
    }

    /// How many lines say that a plugin is missing or broken.
    pub fn count_plugin_errors(&self) -> usize {
        self.lines_with(&MISSING_PLUGIN_PHRASES).count()
            + self.lines_with(&BROKEN_PLUGIN_PHRASES).count()
    }

    fn missing_plugins(&self) -> BTreeSet<String> {
        self.lines_with(&MISSING_PLUGIN_PHRASES)
            .filter_map(find_plugin_name)
            .collect()
    }
}

/// Finds the plugin that sets the nginx directive which `message` is about, such as:
///
/// ```text
/// unknown directive "lua_shared_dict" in nginx.conf:7
/// "lua_shared_dict" directive is not allowed here
/// ```
fn find_directive_owner(message: &str, plugins: &WantedPlugins) -> Option<String> {
    // nginx quotes the name either before or after the word "directive".
    let (before, after) = message.split_once(" directive ")?;
    let directives: Vec<&str> = [before, after]
        .into_iter()
        .filter_map(first_quoted)
        .collect();
    for (plugin, release) in &plugins.listed {
        for setting in release.applied_nginx_settings() {
            // Kong's key ends with the directive, as in `nginx_http_lua_shared_dict`.
            if directives.iter().any(|name| setting.key.ends_with(name)) {
                return Some(plugin.to_string());
            }
        }
    }
    None
}

/// The first text in double quotes.
fn first_quoted(text: &str) -> Option<&str> {
    text.split('"').nth(1).filter(|name| !name.is_empty())
}

/// Reports the failure if a plugin caused it. `boot_outcome` says which plugins kctl set up before
/// the start. If some of the group's may be missing, the container's last log line says so.
pub(crate) async fn explain(config: &NodeAgentConfig, boot_outcome: &BootOutcome, stderr: &Stderr) {
    report_faulty_plugin(config, &boot_outcome.plugins, stderr).await;
    if boot_outcome.is_incomplete {
        log_missing(stderr);
    }
}

/// Reports the plugin that Kong's last error is about, if there is one.
async fn report_faulty_plugin(config: &NodeAgentConfig, plugins: &WantedPlugins, stderr: &Stderr) {
    let message = kong_messages::extract_message(&stderr.text);
    // Kong's words may contain secrets. They are exposed only to search them; `quote` masks them.
    let text = message.expose();
    let Some(plugin) = find_plugin_name(text).or_else(|| find_directive_owner(text, plugins))
    else {
        return;
    };
    let release = plugins
        .listed
        .iter()
        .find(|(name, _)| name.as_str() == plugin);
    let is_missing = stderr.missing_plugins().contains(&plugin);
    let code = if is_missing {
        Code::IN_USE_NOT_ENABLED
    } else {
        kong_messages::load_failure_code(&message, Code::START_FAILED)
    };
    let report = pb::FailedStartRequest {
        // `report_failed_start` fills this in with the node's identity.
        boot: None,
        kong_version: read_kong_version(config).await.unwrap_or_default(),
        // Empty for a plugin that kctl did not install.
        digest: release
            .map(|(_, release)| release.digest.to_string())
            .unwrap_or_default(),
        failure: Some(pb::Failure {
            code: code.into(),
            message: quote(&message),
            facts: None,
        }),
        plugin,
    };
    // Only after a successful report can the log refer to `kctl status`.
    match unregistered::report_failed_start(config, &report).await {
        Ok(()) => tracing::error!(
            hint = "kctl status",
            "{}: Kong does not start because of {}",
            Code::START_FAILED,
            report.plugin
        ),
        Err(fault) => {
            tracing::warn!(
                %fault,
                "cannot report that Kong does not start because of {}", report.plugin
            )
        }
    }
}

fn log_missing(stderr: &Stderr) {
    let names = Vec::from_iter(stderr.missing_plugins()).join(", ");
    if names.is_empty() {
        tracing::warn!(
            "the command failed, and it may have lacked some of the group's plugins; its own \
             error is above"
        );
    } else {
        tracing::error!(
            hint = HINT,
            "{}: Kong cannot start, because its configuration uses {names}, which this \
             container did not get from a member",
            Code::IN_USE_NOT_ENABLED
        );
    }
}

async fn read_kong_version(config: &NodeAgentConfig) -> Option<String> {
    let cli = KongCli::new(&config.kong().ok()?.bin, KongIdentity::own().into());
    let output = cli
        .run(&["version"], &Environment::new(), VERSION_TIMEOUT)
        .await
        .ok()?;
    let dialect = Dialect::of(output.stdout.expose()).ok()?;
    Some(dialect.version.to_string())
}
