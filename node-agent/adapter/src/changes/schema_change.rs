//! Adapts configurations to a release whose schema has other fields than the running one.
//!
//! To *fit* a configuration means to take out the values for which the release has no field. A
//! database needs no write, because Kong skips unknown fields when it reads an entity. A
//! declarative file has to fit before the reload. kctl fits only its own entries there, and keeps
//! the values behind the marker [`WHOLE_CONFIG_KEY`] until a release has their fields again.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::path::PathBuf;

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_kong::entities::declarative_file::DeclarativeFile;
use kctl_kong::entities::declarative_plugins::{invalid, read_text};

use kctl_kong::scratch::preflight::ExistingConfigs;
use kctl_kong_config::declarative::{WHOLE_CONFIG_KEY, refit};
use kctl_kong_config::fit::{find_losses, fit_entity};
use kctl_kong_config::schema::Schema;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::ConfigCheck;
use kctl_reconcile::wanted::WantedPlugins;
use serde_json::{Map, Value};

use crate::health::unless_unresponsive;
use crate::{Kong, entities};

impl Kong {
    /// Asks the running Kong for the schemas of its releases, and saves them. Ignores failures.
    pub(crate) async fn learn_running_schemas(&self) {
        let Ok(kong_settings) = self.node.read_prepared() else {
            return;
        };
        let Some(api) = self.node.admin_api(&kong_settings) else {
            return;
        };
        unless_unresponsive(
            &self.node,
            &kong_settings,
            self.node
                .schemas()
                .learn(&api, &self.node.running_plugins()),
        )
        .await;
    }

    /// Fits the configurations (*entities*) with which a temporary Kong will test the wanted
    /// release. `configs` holds only copies; Kong's own entities do not change.
    ///
    /// A change may drop only default values, unless it is a rollback or its operation allows more
    /// (`may_drop_values`). An entity that would lose more stays unchanged, so the test rejects it.
    pub(crate) fn fit_entities(
        &self,
        plugin: &PluginName,
        wanted: &WantedPlugins,
        check: &ConfigCheck,
        configs: &mut ExistingConfigs,
    ) {
        let schema_in =
            |plugins: &WantedPlugins| self.node.schemas().get(&plugins.listed.get(plugin)?.digest);
        let Some(new_schema) = schema_in(wanted) else {
            return;
        };
        // The schema of the release that Kong was last verified to run, even if Kong is down now.
        let running_schema = self
            .node
            .state_file
            .snapshot()
            .proof
            .and_then(|proof| schema_in(&proof.wanted));

        if let Some(running_schema) = &running_schema {
            self.add_still_hidden_fields(plugin, running_schema, configs);
        }

        for entity in &mut configs.entities {
            let mut draft: Value = serde_json::from_str(&entity.body).unwrap_or_default();
            let Some(Value::Object(config)) = draft.get_mut("config") else {
                continue;
            };
            let may_drop = check.may_drop_values
                || loses_only_defaults(config, running_schema.as_ref(), &new_schema);
            let removed_values = fit_entity(&new_schema, &mut draft);
            if removed_values.is_empty() && new_schema.has_config {
                continue;
            }
            if may_drop || removed_values.is_empty() {
                entity.body = draft.to_string();
            } else {
                configs.has_unknown_fields = true;
            }
        }
    }

    /// Records in `configs` the fields that an earlier change has *hidden*. Their values are still
    /// in the database, but Kong does not show them while the running release lacks the fields.
    fn add_still_hidden_fields(
        &self,
        plugin: &PluginName,
        running_schema: &Schema,
        configs: &mut ExistingConfigs,
    ) {
        configs.hidden = self.hidden_fields(plugin);
        for paths in configs.hidden.values_mut() {
            paths.retain(|path| !running_schema.has_field(path));
        }
        self.forget_uncached_fields(&mut configs.hidden);
    }

    /// The path and the text of the declarative file, if kctl has entries there.
    fn read_file_with_managed_entries(&self) -> Option<(PathBuf, String)> {
        if entities::managed_entries(&self.node).is_empty() {
            return None;
        }
        self.read_declarative_file()
    }

    fn read_declarative_file(&self) -> Option<(PathBuf, String)> {
        let path = entities::declarative_file_path(&self.node, &self.node.read_prepared().ok()?)?;
        let text = read_text(&path, &self.node.identity().rights).ok()?;
        Some((path, text))
    }

    /// Whether the declarative file keeps removed values under [`WHOLE_CONFIG_KEY`].
    pub(crate) fn has_kept_values(&self) -> bool {
        self.read_file_with_managed_entries()
            .is_some_and(|(_, text)| text.contains(WHOLE_CONFIG_KEY))
    }

    /// Returns the declarative file and its text fitted to the releases of `wanted`, or `None` if
    /// there is nothing to edit. Writes nothing to the file.
    pub(crate) fn fit_declarative_file(
        &self,
        wanted: &WantedPlugins,
    ) -> Result<Option<(DeclarativeFile, String)>, Failure> {
        let managed = entities::managed_entries(&self.node);
        if managed.is_empty() && !entities::has_way_back_to(&self.node, wanted) {
            return Ok(None);
        }
        let Some((path, text)) = self.read_declarative_file() else {
            return Ok(None);
        };
        let reverted =
            entities::revert_for(&self.node, wanted, &text).unwrap_or_else(|| text.clone());
        // If kctl cannot edit its entries, leave them unchanged. Kong then accepts or rejects them.
        let fitted =
            refit(&reverted, &managed, &self.node.schemas().of(wanted)).unwrap_or(reverted);
        if fitted == text {
            return Ok(None);
        }

        let file = DeclarativeFile::open(path, &self.node.identity().rights, &self.node.targets)?;
        if file.text != text {
            return Err(invalid(
                file.place(),
                "another program changed it at the same moment",
            ));
        }
        Ok(Some((file, fitted)))
    }

    /// Writes kong.conf, and fits the declarative file to `wanted`.
    pub(crate) fn write_conf_and_declarative_file(
        &self,
        change: &ConfChange,
        wanted: &WantedPlugins,
    ) -> Result<(), Failure> {
        match self.fit_declarative_file(wanted)? {
            Some((file, text))
                if entities::revert_for(&self.node, wanted, &file.text).is_some() =>
            {
                file.back_up_reverted()?;
                self.write_both_files(change, &file, &text)?;
                self.notices.set_reverted_file(Some(describe_revert(&file)));
            }
            Some((file, text)) => self.write_both_files(change, &file, &text)?,
            None => self.write_conf(change)?,
        }
        entities::forget_ways_back_to(&self.node, wanted)
    }

    fn write_both_files(
        &self,
        change: &ConfChange,
        file: &DeclarativeFile,
        text: &str,
    ) -> Result<(), Failure> {
        let staged = file.stage(text)?;

        // Kong must be able to start between the two writes, so the release in kong.conf must
        // always have a field for each value in the declarative file. Hence kong.conf comes first
        // if values are restored, and last if they are removed.
        if restores_values(&file.text, text) {
            self.write_conf(change)?;
            staged.commit()
        } else {
            staged.commit()?;
            self.write_conf(change)
        }
    }
}

fn describe_revert(file: &DeclarativeFile) -> Failure {
    let message = format!(
        "kctl has reverted the configurations in {} that the returning release rejects; \
         your text is beside it, with the ending .rolled-back",
        file.place()
    );
    Failure::new(Code::DECLARATIVE_CONFIG_REVERTED, message)
}

/// Whether an edit of the declarative file puts kept values back. Such an entry loses its marker.
fn restores_values(old_text: &str, new_text: &str) -> bool {
    new_text.matches(WHOLE_CONFIG_KEY).count() < old_text.matches(WHOLE_CONFIG_KEY).count()
}

fn loses_only_defaults(
    config: &Map<String, Value>,
    old_schema: Option<&Schema>,
    new_schema: &Schema,
) -> bool {
    // Only the old schema tells which values are defaults.
    let Some(old_schema) = old_schema else {
        return false;
    };
    find_losses(old_schema, new_schema, config)
        .iter()
        .all(|loss| loss.is_default)
}
