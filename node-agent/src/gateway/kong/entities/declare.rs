//! Reads plugin configurations for a comparison, and writes kctl's into the declarative file of a node without a database.
//!
//! Applies, undos, healing and removals all pass [`Kong::checked_edit`].
//!
//! Unless Kong's hash is that of the file, the edit also compares the file with `GET /config`.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;
use std::time::SystemTime;

use async_trait::async_trait;
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::exchange::{KongSnapshot, Needs};
use kctl_kong_config::schema::Schema;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::spec::{ConfigHome, Failure};

use super::file_drift;
use crate::gateway::Configurations;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::entities::declarative_file::DeclarativeFile;
use crate::gateway::entities::declarative_plugins::invalid;
use crate::gateway::kong::Kong;

/// The names of the plugins in the declarative file, or why it could not be read.
type Names = Result<BTreeSet<String>, Failure>;

/// [`Names`], with the file's age and size when it was read.
pub(crate) type KnownNames = Option<((SystemTime, u64), Names)>;

impl Kong {
    /// The declarative file that the agent's next reload loads; `None` if the node has a database or no such file.
    pub(crate) fn declared_file(&self, prepared: &KongEnv) -> Option<PathBuf> {
        if !prepared.home().is_declarative() {
            return None;
        }
        let written = self
            .conf()
            .ok()
            .and_then(|file| file.conf.get("declarative_config"));
        let file = written.or_else(|| prepared.get("declarative_config").map(str::to_owned))?;
        Some(self.running_in().join(file))
    }

    /// The plugins in the declarative file; `None` without one. Reads it only if it has changed.
    pub(crate) fn declared_plugins(&self, prepared: &KongEnv) -> Option<Names> {
        let found = fs::metadata(self.declared_file(prepared)?).ok();
        let stamp = found.and_then(|found| Some((found.modified().ok()?, found.len())));
        let mut known = self.readable.lock();
        if let Some((_, names)) = known.as_ref().filter(|(read, _)| Some(*read) == stamp) {
            return Some(names.clone());
        }
        let names = self
            .declared(prepared)
            .map(|declared| declared.map(|d| d.names()).unwrap_or_default());
        *known = stamp.map(|stamp| (stamp, names.clone()));
        Some(names)
    }

    /// The file that Kong loads at its next start.
    fn declarative_file(&self) -> Result<PathBuf, Failure> {
        self.declared_file(&self.prepared()?).ok_or_else(|| {
            let message = "this node has no declarative_config file, so Kong would lose the configurations at its next start";
            Failure::new(Code::CONFIG_UNSUPPORTED, message)
        })
    }

    /// The file and its new text, once it is proven that only what `edit` names changes, in the file and in Kong. `None`:
    /// the text stays the same, and Kong does not differ from it.
    async fn checked_edit(
        &self,
        edit: &Edit,
        differs: bool,
    ) -> Result<Option<(DeclarativeFile, String)>, Failure> {
        let file = DeclarativeFile::open(
            self.declarative_file()?,
            &self.identity().rights,
            &self.targets,
        )?;
        let edited = edit.apply(&file.text);
        if edited.as_ref() == Ok(&file.text) && !differs {
            return Ok(None);
        }

        // This error comes first, because an edit also fails for a route that was only posted.
        let text = edited.as_ref().unwrap_or(&file.text);
        file_drift::load_changes_only(edit, &self.entities_api()?, &file.place(), &file.text, text)
            .await?;
        let text = edited.map_err(|why| invalid(file.place(), why))?;
        Ok(Some((file, text)))
    }
}

#[async_trait]
impl Configurations for Kong {
    async fn configuration(&self, needs: &Needs) -> Result<KongSnapshot, Failure> {
        self.ask_version().await?;
        let declarative = self.prepared()?.home() != ConfigHome::Database;
        Ok(KongSnapshot {
            declarative,
            ..self.entities_api()?.configuration(needs).await?
        })
    }

    fn schema_of(&self, release: &Digest) -> Option<Schema> {
        self.schemas().get(release)
    }

    async fn configuration_digest(&self) -> Result<u64, Failure> {
        let entities = self.entities_api()?.configuration_digest().await?;
        if self.prepared()?.home() == ConfigHome::Database {
            return Ok(entities);
        }
        let mut hasher = DefaultHasher::new();
        self.identity()
            .rights
            .read(&self.declarative_file()?)
            .unwrap_or_default()
            .hash(&mut hasher);
        Ok(entities.wrapping_add(hasher.finish()))
    }

    async fn validate(
        &self,
        body: &serde_json::Value,
    ) -> Result<BTreeMap<String, String>, Failure> {
        self.entities_api()?.validate(body).await
    }

    async fn can_declare(&self, edit: &Edit) -> Result<(), Failure> {
        self.checked_edit(edit, true).await.map(drop)
    }

    async fn declare(
        &self,
        edit: &Edit,
        differs: bool,
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let _one = self.changing.lock().await;
        // A release may have changed since the comparison.
        let mut edit = edit.clone();
        edit.schemas
            .extend(self.schemas().of(&self.running_plugins()));
        self.record_own_entries(
            edit.put.iter().filter_map(|entry| entry.id.clone()),
            &edit.delete,
        )?;

        let Some((file, text)) = self.checked_edit(&edit, differs).await? else {
            return Ok(BTreeMap::new());
        };
        let staged = (text != file.text).then(|| file.stage(&text)).transpose()?;

        // Kong comes first, so that the file never has a text that Kong cannot start with.
        let loaded = self.entities_api()?.load_declarative(&text).await;
        let refused = loaded.map_err(|why| match why.code {
            Code::DECLARATIVE_CONFIG_INVALID => invalid(file.place(), why.message),
            _ => why,
        })?;
        let is_ours = |id: &String| edit.put.iter().any(|entry| entry.id.as_ref() == Some(id));
        if let Some(id) = refused.keys().find(|id| !is_ours(id)) {
            let why = format!(
                "Kong rejects another plugin configuration in it {id}; run `kong config parse` on it"
            );
            return Err(invalid(file.place(), why));
        }

        if let Some(staged) = staged.filter(|_| refused.is_empty()) {
            staged.commit()?;
        }
        Ok(refused)
    }
}
