//! Implements [`Configurations`]: reads Kong's plugin configurations, and on a node without a
//! database *declares* kctl's configurations, which means writing them into Kong's declarative
//! file.
//!
//! Loading that file replaces Kong's whole configuration. So every write takes four steps:
//!
//! 1. [`Kong::check_edited_text`] checks that loading the new text changes only the edited
//!    entries.
//! 2. The new text is posted to Kong.
//! 3. The file is saved, if Kong has accepted the text.
//! 4. The agent waits until Kong's workers have *rebuilt* their state from it.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;

use async_trait::async_trait;
use kctl_host::durable;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::declarative_file::DeclarativeFile;
use kctl_kong::entities::declarative_plugins::{DeclarativePlugins, invalid};
use kctl_kong_config::declarative::{DeclarativeError, Edit};
use kctl_kong_config::exchange::{KongSnapshot, RequiredData};
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::{KongText, Secrets};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{ConfigHome, Failure};
use kctl_reconcile::config_task::FileProgress;
use kctl_reconcile::gateway::Configurations;

use super::file_drift;
use super::listings::time_to_load;
use super::state::{CachedNames, LastEdit, Names};
use crate::Kong;

const PROGRESS_FILE: &str = "declared-revision.json";

impl Kong {
    /// The declarative file that the agent's next reload loads; `None` if the node has a database
    /// or no such file.
    pub(crate) fn declarative_file_path(&self, prepared: &KongEnv) -> Option<PathBuf> {
        if !prepared.home().is_declarative() {
            return None;
        }
        let in_conf = self
            .node
            .read_conf()
            .ok()
            .and_then(|file| file.conf.get("declarative_config"));
        let file = in_conf.or_else(|| prepared.get("declarative_config").map(str::to_owned))?;
        // `join` would keep an absolute path too, but `working_dir` has to scan Kong's processes.
        if file.starts_with('/') {
            return Some(file.into());
        }
        Some(self.node.working_dir().join(file))
    }

    /// The plugins in the declarative file, or the failure to read them; `None` without such a
    /// file. Reads the file only if its modification time or size has changed.
    pub(crate) fn cached_declared_names(&self, prepared: &KongEnv) -> Option<Names> {
        let metadata = fs::metadata(self.declarative_file_path(prepared)?).ok();
        let stamp = metadata.and_then(|metadata| Some((metadata.modified().ok()?, metadata.len())));
        let mut cache = self.entities.declared_names();
        if let Some(cached) = &*cache
            && Some(cached.stamp) == stamp
        {
            return Some(cached.names.clone());
        }
        let names = self.read_declared_names(prepared);
        *cache = stamp.map(|stamp| CachedNames {
            stamp,
            names: names.clone(),
        });
        Some(names)
    }

    fn read_declared_names(&self, prepared: &KongEnv) -> Result<BTreeSet<String>, Failure> {
        // `place` names the source of the text in error messages.
        let Some((text, place)) = self.read_declared_text(prepared)? else {
            return Ok(BTreeSet::new());
        };
        // If Kong has loaded this very text and named its plugins, there is no need to parse it.
        match self.recall_plugins_of(&text) {
            Some(names) => Ok(names),
            None => Ok(DeclarativePlugins::parse(text, place)?.names()),
        }
    }

    /// The file that Kong loads at its next start.
    fn require_declarative_file(&self) -> Result<PathBuf, Failure> {
        self.declarative_file_path(&*self.node.read_prepared_cached()?)
            .ok_or_else(|| {
                let message = "this node has no declarative_config file, so Kong would lose the \
                configurations at its next start";
                Failure::new(Code::CONFIG_UNSUPPORTED, message)
            })
    }

    fn apply_edit(&self, edit: &Edit, text: &str) -> Result<String, DeclarativeError> {
        // Use the schemas of the running releases, which may have changed since `edit` was planned.
        let mut edit = edit.clone();
        edit.schemas
            .extend(self.node.schemas().of(&self.node.running_plugins()));

        // Reuse the last result. An edit is idempotent, so it also holds for the edited text.
        let mut last_edit = self.entities.last_edit();
        if let Some(last) = &*last_edit
            && last.edit == edit
            && (text == last.former || text == last.edited)
        {
            return Ok(last.edited.clone());
        }
        let edited = edit.apply(text)?;
        *last_edit = Some(LastEdit {
            edit,
            former: text.to_owned(),
            edited: edited.clone(),
        });
        Ok(edited)
    }

    fn open_declarative_file(&self) -> Result<DeclarativeFile, Failure> {
        DeclarativeFile::open(
            self.require_declarative_file()?,
            &self.node.identity().rights,
            &self.node.targets,
        )
    }

    /// Returns the text in `edited`, which `edit` has made of `file`, after checking that loading
    /// it changes only the entries in `edit`.
    async fn check_edited_text(
        &self,
        file: &DeclarativeFile,
        edit: &Edit,
        edited: Result<String, DeclarativeError>,
    ) -> Result<String, Failure> {
        // Compare the file with Kong even if the edit failed. An edit fails if its route is in Kong
        // but not in the file, and then the difference is the more helpful error.
        let text = edited.as_ref().unwrap_or(&file.text);
        file_drift::check_only_edit_takes_effect(
            edit,
            &self.api_with_load_timeout()?,
            &file.place(),
            &file.text,
            text,
        )
        .await?;
        edited.map_err(|reason| invalid(file.place(), reason))
    }

    /// Makes Kong load `text`, which `edit` has made of `file`. Returns the entries of `edit` that
    /// Kong rejects, by id. A rejection of any other entry is an error.
    async fn post_edited_text(
        &self,
        file: &DeclarativeFile,
        edit: &Edit,
        text: &str,
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let api = self
            .node
            .entities_api()?
            .with_extra_time(time_to_load(text.len() as u64));
        self.entities.begin_rebuild();
        let load_result = api.load_declarative(text).await;

        let rejections = load_result.map_err(|failure| match failure.code {
            Code::DECLARATIVE_CONFIG_INVALID => invalid(file.place(), failure.message),
            _ => failure,
        })?;
        let mut refused = BTreeMap::new();
        for (id, why) in rejections {
            let Some(entry) = edit.put.iter().find(|entry| entry.id.as_ref() == Some(&id)) else {
                let reason = format!(
                    "Kong rejects another plugin configuration in it ({id}); \
                     run `kong config parse` on it"
                );
                return Err(invalid(file.place(), reason));
            };
            // The viewers of all groups see the message, so no value may stay in it.
            let why = Secrets::all().scrub(&serde_json::json!({ "config": entry.config }), &why);
            let message = format!("{}: {why}", entry.scope.subject(&entry.name));
            refused.insert(id, Failure::new(Code::CONFIG_REJECTED, message));
        }
        Ok(refused)
    }
}

#[async_trait]
impl Configurations for Kong {
    async fn configuration(&self, needs: &RequiredData) -> Result<KongSnapshot, Failure> {
        self.node.detect_version().await?;
        let declarative = self.node.read_prepared_cached()?.home() != ConfigHome::Database;
        let snapshot = self.read_snapshot(needs).await?;
        Ok(KongSnapshot {
            declarative,
            ..snapshot
        })
    }

    async fn read_entity(&self, id: &str) -> Option<serde_json::Value> {
        self.api_with_load_timeout().ok()?.entity(id).await.ok()?
    }

    fn schema_of(&self, release: &Digest) -> Option<Schema> {
        self.node.schemas().get(release)
    }

    /// A hash that changes with Kong's plugin configurations, and with its declarative file.
    async fn configuration_digest(&self) -> Result<u64, Failure> {
        let api = self.api_with_load_timeout()?;
        if self.node.read_prepared_cached()?.home() == ConfigHome::Database {
            return api.configuration_digest().await;
        }
        let mut hasher = DefaultHasher::new();
        // If Kong can tell which configuration it has loaded, that saves reading all entities.
        match self.read_loaded_version(&api).await? {
            Some(version) => version.hash(&mut hasher),
            None => api.configuration_digest().await?.hash(&mut hasher),
        }
        self.node
            .identity()
            .rights
            .read(&self.require_declarative_file()?)
            .unwrap_or_default()
            .hash(&mut hasher);
        Ok(hasher.finish())
    }

    async fn validate(
        &self,
        body: &serde_json::Value,
    ) -> Result<BTreeMap<String, KongText>, Failure> {
        self.api_with_load_timeout()?.validate(body).await
    }

    fn file_progress(&self) -> FileProgress {
        durable::read_json(&self.node.config.state_dir.join(PROGRESS_FILE)).unwrap_or_else(|| {
            // An older agent has kept the file up to date, but has not recorded how far.
            let has_written = !self.managed_entries().is_empty();
            FileProgress {
                revision: if has_written { u32::MAX } else { 0 },
                ..FileProgress::default()
            }
        })
    }

    fn record_file_progress(&self, progress: &FileProgress) -> Result<(), Failure> {
        self.write_declared_state(PROGRESS_FILE, progress)
    }

    async fn check_can_declare(&self, edit: &Edit) -> Result<(), Failure> {
        let file = self.open_declarative_file()?;
        let edited = self.apply_edit(edit, &file.text);
        self.check_edited_text(&file, edit, edited).await.map(drop)
    }

    /// Returns the entries of `edit` that Kong rejects, by id. If there are any, the file stays as
    /// it was.
    ///
    /// `kong_differs` says that Kong runs other values than `edit` has. Then even an unchanged text
    /// must be loaded.
    async fn declare(
        &self,
        edit: &Edit,
        kong_differs: bool,
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let _change_guard = self.changes.lock().await;
        // A worker rebuilds only if it gets the event of the load, so all must be connected.
        self.wait_for_event_broker().await;
        // Remember which entries of the file are kctl's.
        self.record_managed_entries(
            edit.put.iter().filter_map(|entry| entry.id.clone()),
            &edit.delete,
        )?;

        let file = self.open_declarative_file()?;
        let edited = self.apply_edit(edit, &file.text);
        if edited.as_ref() == Ok(&file.text) && !kong_differs {
            // An earlier attempt may have ended between the load and the wait.
            self.wait_for_rebuild(&file.text).await;
            return Ok(BTreeMap::new());
        }
        let text = self.check_edited_text(&file, edit, edited).await?;
        // Write the text to a temporary file. `commit` below puts it in place.
        let staged = if text == file.text {
            None
        } else {
            Some(file.stage(&text)?)
        };

        // Kong comes first, so that the file never has a text that Kong cannot start with.
        let rejections = self.post_edited_text(&file, edit, &text).await?;
        if !rejections.is_empty() {
            return Ok(rejections);
        }
        // The agent caches Kong's answer to `GET /` under the hash of the loaded text. Adapt that
        // answer to the new text if possible, which saves asking again.
        self.carry_root_over(edit, &file.text, &text);
        if let Some(staged) = staged {
            staged.commit()?;
        }
        self.wait_for_rebuild(&text).await;
        Ok(BTreeMap::new())
    }
}
