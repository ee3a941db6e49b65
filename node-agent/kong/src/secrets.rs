//! Collects the secret values of this node's Kong, and masks them in Kong's messages.
//!
//! The masker is global, so that no caller can mask with an empty one by mistake. It never forgets
//! a value, because Kong's workers may still quote a replaced one.
//!
//! If the masker may lack a value that a text quotes, no free text leaves the node: only the place
//! of the error, and the words of Lua, Kong and Postgres.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use kctl_kong_config::defaults::list_defaults;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::{KongText, MIN_DISTINCTIVE_BYTES, Masker, Secrets, signs};
use kctl_protocol::configs::SecretFields;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntityKind, EntitySource, Query, for_each_row, stop_if};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::admin_api::AdminApi;
use crate::environment::Variables;
use crate::phrases;

/// Longest message that is passed on, in characters.
const MAX_CHARS: usize = 1000;
/// Where the whole text of a worker's error is.
pub const IN_ERROR_LOG: &str = "in the node's error log";
/// The most credentials that are read of each kind. A gateway may have millions.
const MAX_CREDENTIALS: usize = 1000;

/// The global masker. It leaves Kong's known phrases readable, even if one contains a secret value.
static KNOWN: LazyLock<Mutex<Masker>> = LazyLock::new(|| Mutex::new(Masker::sparing(phrases::ALL)));

/// The result of the last attempt to read Kong's values. A process that never tries, such as that
/// of `plugin try`, has written all of Kong's values itself.
static LAST_READING: LazyLock<Mutex<Option<Reading>>> =
    LazyLock::new(|| Mutex::new(Some(Reading::default())));

/// Records an attempt to read Kong's values; `None` if it has failed.
pub fn record_reading(reading: Option<Reading>) {
    *LAST_READING.lock() = reading;
}

pub fn last_reading() -> Option<Reading> {
    LAST_READING.lock().clone()
}

pub fn list_secrets() -> Vec<String> {
    KNOWN.lock().secrets().iter().cloned().collect()
}

/// Learns the defaults of a schema, which are public, and returns its secret fields.
pub fn learn_schema(schema: &Schema) -> Secrets {
    let secrets = Secrets::new(Some(schema));
    let defaults = list_defaults(schema).to_value();
    KNOWN.lock().add_defaults(&defaults, &secrets);
    secrets
}

/// Lets `add` teach values to the global masker.
pub fn learn(add: impl FnOnce(&mut Masker)) {
    add(&mut KNOWN.lock());
}

/// Learns the environment variables whose name or value suggests a secret. Also learns those whose
/// name ends with one of `vault_keys`, the keys in references such as `{vault://env/KEY}`.
pub fn learn_variables(variables: &Variables, vault_keys: &[String]) {
    for (name, value) in variables {
        let is_in_vault = vault_keys.iter().any(|key| name.ends_with(key));
        let is_kongs = name.starts_with("KONG_");
        let is_suspect = signs::names_secret(name) || (!is_kongs && signs::looks_generated(value));
        let is_short_or_path = value.len() < MIN_DISTINCTIVE_BYTES || value.starts_with('/');
        if is_in_vault || (is_suspect && !is_short_or_path) {
            KNOWN.lock().add_secret(value);
        }
    }
}

/// The result of one scan of Kong's entities for secrets. The secrets go to the global masker; this
/// records which ones the scan could not read.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// How many entities were read.
    pub rows: usize,
    /// The keys in the configurations' references to vaults.
    pub vault_keys: BTreeSet<String>,
    /// The plugins that get values from vaults, which only Kong can resolve.
    with_vaults: BTreeSet<String>,
    /// Some credentials were unreadable, or beyond [`MAX_CREDENTIALS`].
    lacks_credentials: bool,
}

impl Reading {
    /// Learns the values of all configurations, vaults and credentials. A field is secret if its
    /// schema from `api` says so, or if its path is in `marked`.
    pub async fn take(
        workspaces: &[impl EntitySource],
        api: Option<&AdminApi>,
        marked: &SecretFields,
        variables: &Variables,
    ) -> Result<Self, Failure> {
        let mut reading = Self::default();
        // The configurations by plugin. As text, they are small, and equal ones count once.
        let mut configs = BTreeMap::<String, BTreeSet<String>>::new();
        for workspace in workspaces {
            let collect = |row: Value| {
                reading.rows += 1;
                let plugin = row["name"].as_str().unwrap_or_default().to_owned();
                let config = json!({ "name": plugin, "config": row["config"] }).to_string();
                configs.entry(plugin).or_default().insert(config);
            };
            for_each_row(workspace, Query::All(EntityKind::Plugins), collect).await?;
            reading.learn_credentials(workspace).await;
        }
        for (plugin, configs) in configs {
            let paths = marked.get(&plugin).cloned().unwrap_or_default();
            let mut secrets = Secrets::at(&paths);
            if let Some(api) = api
                && let Ok(Some(mut schema)) = api.schema("", &plugin).await
            {
                schema.secrets = paths;
                secrets = learn_schema(&schema);
            }
            for config in configs {
                let entity = serde_json::from_str(&config).unwrap_or_default();
                KNOWN.lock().add_entity(&entity, &secrets);
                let vault_keys = signs::list_vault_keys(&config);
                if !vault_keys.is_empty() {
                    learn_variables(variables, &vault_keys);
                    reading.with_vaults.insert(plugin.clone());
                    reading.vault_keys.extend(vault_keys);
                }
                // Yield now and then, because the agent's only thread also sends the heartbeats.
                tokio::task::coop::consume_budget().await;
            }
        }
        Ok(reading)
    }

    async fn learn_credentials(&mut self, workspace: &impl EntitySource) {
        let kinds = EntityKind::ALL.into_iter();
        for kind in kinds.filter(|kind| kind.is_credential() || *kind == EntityKind::Vaults) {
            let row_limit = self.rows + MAX_CREDENTIALS;
            let mut add = |row: Value| {
                KNOWN.lock().add_entity(&row, &Secrets::NONE);
                self.rows += 1;
                stop_if(self.rows == row_limit)
            };
            let result = workspace.scan(Query::All(kind), &mut add).await;
            self.lacks_credentials |= result.is_err() || self.rows == row_limit;
        }
    }
}

/// Masks the output of a command, an answer of Kong's APIs, or an error of a start or reload.
pub fn mask(text: &KongText) -> String {
    // The masker hides the configured values of the plugins that the text is about. A list of
    // rejected configurations names no plugin, so it counts as being about all.
    let is_about = |plugin: &str| text.contains(plugin) || text.contains(phrases::IN_CONFIG);
    let masked = if text.contains(phrases::MIGRATION_FAILED) {
        // A migration works on a plugin's own tables, which no scan reads.
        withhold(
            text,
            is_about,
            "on the node, in Postgres's log or from `kong migrations`",
        )
    } else {
        KNOWN.lock().mask(text, is_about)
    };
    to_line(&masked, MAX_CHARS)
}

/// Masks Kong's complaint about an entity that no scan reads, such as a certificate.
pub fn mask_complaint(text: &KongText) -> String {
    KNOWN.lock().mask_in_doubt(text, |_| true)
}

/// Masks the error of a worker of the node's Kong. Unlike the master, a worker can read entities.
pub fn mask_worker_error(text: &KongText) -> String {
    let is_about = |plugin: &str| text.contains(plugin);
    let masked = mask_logged(text, is_about, last_reading().as_ref(), IN_ERROR_LOG);
    to_line(&masked, MAX_CHARS)
}

/// Masks an error or a log message of `plugin`; an empty name stands for any plugin. Pass `reading`
/// only if it has the values that Kong had at that time. `log` says where the whole text is.
pub fn mask_words_of(
    plugin: &str,
    text: &KongText,
    reading: Option<&Reading>,
    log: &str,
) -> String {
    let is_about = |other: &str| plugin.is_empty() || other == plugin;
    mask_logged(text, is_about, reading, log)
}

fn mask_logged(
    text: &KongText,
    is_about: impl Fn(&str) -> bool,
    reading: Option<&Reading>,
    log: &str,
) -> String {
    let is_complete = |reading: &Reading| {
        !reading.lacks_credentials && !reading.with_vaults.iter().any(|other| is_about(other))
    };
    let quotes_row = phrases::ROW_QUOTES.iter().any(|words| text.contains(words));
    if reading.is_some_and(is_complete) && !quotes_row {
        KNOWN.lock().mask(text, is_about)
    } else {
        withhold(text, is_about, log)
    }
}

/// Masks only the values that the masker knows. The result must not leave the node.
pub(crate) fn mask_known_values(plugin: &str, text: &KongText) -> String {
    let is_about = |other: &str| plugin.is_empty() || other == plugin;
    KNOWN.lock().mask(text, is_about)
}

/// Masks all free text. If there was any, adds the `place` that has it.
fn withhold(text: &KongText, is_about: impl Fn(&str) -> bool, place: &str) -> String {
    let masked = KNOWN.lock().mask_in_doubt(text, is_about);
    if masked == text.expose() {
        masked
    } else {
        format!("{masked} (the whole text is {place})")
    }
}

/// One line of bounded length, without control characters that could affect a terminal. Mask a text
/// first, because a secret that is cut short is no longer found.
pub fn to_line(text: &str, max_chars: usize) -> String {
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    printable.take(max_chars).collect()
}
