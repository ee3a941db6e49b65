//! Remembers the schemas of releases. Only a Kong that has loaded a release can tell its schema,
//! but the agent needs it before the reload, and after the release has gone.
//!
//! The files are safe to lose: the agent can start a temporary Kong and ask it again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use kctl_host::durable::read_json;
use kctl_kong_config::schema::Schema;
use kctl_net::tls::write_private;
use kctl_protocol::digest::Digest;
use kctl_reconcile::wanted::WantedPlugins;

use crate::admin_api::AdminApi;

/// Enough for 50 plugins, each with the 20 releases that its history can hold.
const MAX_SCHEMAS: usize = 1000;

#[derive(Debug)]
pub struct SchemaStore {
    directory: PathBuf,
    /// Part of each file name, because a plugin can take parts of its schema from Kong.
    kong_version: String,
}

impl SchemaStore {
    pub fn new(state_dir: &Path, kong_version: String) -> Self {
        Self {
            directory: state_dir.join("schemas"),
            kong_version,
        }
    }

    fn path(&self, release: &Digest) -> PathBuf {
        self.directory
            .join(format!("{}-{}.json", release.hex(), self.kong_version))
    }

    pub fn get(&self, release: &Digest) -> Option<Schema> {
        Schema::parse(&read_json(&self.path(release))?).ok()
    }

    /// The stored schemas of the `listed` plugins, which are those in Kong's `plugins` setting.
    pub fn of(&self, plugins: &WantedPlugins) -> BTreeMap<String, Schema> {
        plugins
            .listed
            .iter()
            .filter_map(|(plugin, release)| Some((plugin.to_string(), self.get(&release.digest)?)))
            .collect()
    }

    pub fn count_unknown(&self, plugins: &WantedPlugins) -> usize {
        plugins
            .listed
            .values()
            .filter(|release| self.get(&release.digest).is_none())
            .count()
    }

    /// Asks a Kong that has loaded `plugins` for the unknown schemas.
    pub async fn learn(&self, api: &AdminApi, plugins: &WantedPlugins) {
        for (plugin, release) in &plugins.listed {
            if self.get(&release.digest).is_some() {
                continue;
            }
            let path = format!("/schemas/plugins/{plugin}");
            // After a failure, the schema stays unknown, and the next call asks again.
            let Ok(Some(schema)) = api.get_optional(&path).await else {
                continue;
            };
            if let Err(error) = self.save(&release.digest, &schema.to_string()) {
                tracing::warn!(%plugin, %error, "cannot keep the schema");
            }
        }
    }

    /// Writes the schema. At the limit, it first deletes the oldest one.
    fn save(&self, release: &Digest, schema: &str) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let files: Vec<_> = fs::read_dir(&self.directory)?.flatten().collect();
        if files.len() >= MAX_SCHEMAS
            && let Some(oldest) = files
                .iter()
                .min_by_key(|file| file.metadata().and_then(|m| m.modified()).ok())
        {
            fs::remove_file(oldest.path())?;
        }
        // The file is private, because a field's default value can be a secret.
        write_private(&self.path(release), schema.as_bytes())
    }
}
