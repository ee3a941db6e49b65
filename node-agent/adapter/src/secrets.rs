//! Decides when the agent reads the secret values in Kong, so that it can mask them in the errors
//! that it reports: before a change, and after a new kind of error.
//!
//! Other programs write to Kong too, so only a reading after an error finds all that the error may
//! quote. An error that repeats needs no reading: it gets the masked message of the earlier one.
//! Errors are of one kind if their texts have the same [`pattern`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kctl_kong::environment::variable;
use kctl_kong::logs::uncaught::RawError;
use kctl_kong::secrets::{Reading, learn_variables, record_reading};
use kctl_kong_config::secret::KongText;
use kctl_protocol::configs::SecretFields;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::UncaughtError;
use kctl_reconcile::traffic::tally::pattern;
use kctl_router::entities::EntityKind;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::entities::read_stored_entities;
use crate::node::KongNode;

/// About 100 times as long as Kong needs to send a row, so readings take about 1% of the time.
const PAUSE_PER_ROW: Duration = Duration::from_millis(30);
/// The first rows of a reading add nothing to the pause after it, because they cost so little.
const FREE_ROWS: usize = 100;
/// The pause after a failed reading, and the time for which a masked message is reused.
const INTERVAL: Duration = Duration::from_secs(10);
/// After so many kinds in one interval, all errors from one line of Lua count as one kind.
const MAX_KINDS: usize = 200;

/// Changes, observations and traffic samples share one reader, so its state is behind locks.
#[derive(Debug)]
pub(crate) struct SecretReader {
    node: Arc<KongNode>,
    /// The fields that users have marked as secret.
    pub marked: Mutex<SecretFields>,
    paused_until: Mutex<Option<Instant>>,
    recent: Mutex<RecentErrors>,
}

#[derive(Debug, Default)]
struct RecentErrors {
    /// Their masked forms, by their plugin and kind.
    messages: HashMap<(String, KongText), UncaughtError>,
    expire_at: Option<Instant>,
}

impl RecentErrors {
    fn forget_if_expired(&mut self) {
        if self.expire_at.is_none_or(|at| at < Instant::now()) {
            self.messages.clear();
            self.expire_at = Some(Instant::now() + INTERVAL);
        }
    }
}

impl SecretReader {
    pub fn new(node: &Arc<KongNode>) -> Self {
        Self {
            node: node.clone(),
            marked: Mutex::default(),
            paused_until: Mutex::default(),
            recent: Mutex::default(),
        }
    }

    /// Adds the secrets that Kong has now to those that are masked. `None` if Kong is in trouble,
    /// or if the last reading was too recent.
    pub(crate) async fn read(&self) -> Option<Reading> {
        let paused_until = *self.paused_until.lock();
        let is_paused = paused_until.is_some_and(|until| until > Instant::now());
        let is_in_trouble = self.node.health.lock().has_crash_or_stall()
            || self.node.database_outage.ongoing().is_some();
        if is_paused || is_in_trouble {
            return None;
        }
        let result = timeout(self.node.limits.http, Box::pin(self.take_reading())).await;
        let reading = result.ok().and_then(Result::ok);
        let pause = reading.as_ref().map_or(INTERVAL, |reading| {
            PAUSE_PER_ROW.mul_f32(reading.rows.saturating_sub(FREE_ROWS) as f32)
        });
        *self.paused_until.lock() = Some(Instant::now() + pause);
        record_reading(reading.clone());
        if let Some(Reading { vault_keys, .. }) = &reading {
            let paths = self.node.config.paths();
            paths.record_vault_variables(&self.node.identity(), vault_keys);
        }
        reading
    }

    /// Learns the secrets in Kong's variables and settings, and then those in its entities.
    async fn take_reading(&self) -> Result<Reading, Failure> {
        let prepared = self.node.read_prepared_cached()?;
        let mut variables = self.node.identity().likely_variables();
        variables.extend(self.node.config.server_env.values().flat_map(Clone::clone));
        for key in prepared.keys() {
            variables.extend(prepared.get(key).map(|value| (variable(key), value.into())));
        }
        learn_variables(&variables, &[]);

        let marked = self.marked.lock().clone();
        if let Some(api) = self.node.admin_api(&prepared) {
            let workspaces = api.open_workspaces().await?;
            return Reading::take(&workspaces, Some(&api), &marked, &variables).await;
        }
        let stores = read_stored_entities(&self.node, &prepared, EntityKind::ALL.into()).await?;
        Reading::take(&stores, None, &marked, &variables).await
    }

    /// Masks the secrets in `errors`. Reads Kong's secrets first if an error is of a new kind.
    pub(crate) async fn mask_errors(&self, errors: Vec<RawError>) -> Vec<UncaughtError> {
        self.recent.lock().forget_if_expired();
        let is_flood = self.recent.lock().messages.len() >= MAX_KINDS;
        let keys = Vec::from_iter(errors.iter().map(|error| to_key(error, is_flood)));
        let is_known = |key| self.recent.lock().messages.contains_key(key);
        let reading = if keys.iter().all(is_known) {
            None
        } else {
            self.read().await
        };

        let messages = &mut self.recent.lock().messages;
        let mut masked = Vec::new();
        for (key, error) in keys.into_iter().zip(errors) {
            let first = messages
                .entry(key)
                .or_insert_with(|| error.mask(reading.as_ref()));
            masked.push(UncaughtError {
                message: first.message.clone(),
                pattern: first.pattern.clone(),
                ..error.place
            });
        }
        masked
    }
}

/// The plugin and the kind of an error.
fn to_key(RawError { place, text, .. }: &RawError, is_flood: bool) -> (String, KongText) {
    let kind = if is_flood {
        format!("{}:{}", place.file, place.line)
    } else {
        pattern(text.expose())
    };
    (place.plugin.clone(), kind.into())
}
