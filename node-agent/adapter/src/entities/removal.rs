//! Checks what a removal waits for besides its own deletions: a declarative configuration that
//! still has the plugin, and data planes that have not loaded the deletions yet.
//!
//! An *entity* is a configuration of the plugin in Kong. In hybrid mode, Kong pushes the entities
//! to its data planes; one that still runs an older configuration is *late*.
//!
//! To *detach* a plugin means to delete its entities. Kong cannot load a configuration with a
//! plugin that is not enabled, so no node may drop the plugin before that. The caller repeats its
//! *scan* for the plugin's entities until these checks pass.

use std::time::{Duration, SystemTime};

use kctl_host::guarded::Place;
use kctl_kong::admin_api::DataPlane;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::declarative_plugins::{DeclarativePlugins, read_text};
use kctl_kong::entities::ingress;
use kctl_protocol::attention::MAX_NAMED;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::plural;
use kctl_protocol::spec::{Entity, Failure, LatePlane};
use kctl_reconcile::gateway::{Entities as _, POSTED_CONFIG_NAME};
use serde_json::Value;

use crate::Kong;

const DECLARED_STRING: &str = "declarative_config_string";

impl Kong {
    /// The declarative configuration that the agent's next reload loads; `None` when it is in
    /// neither a file nor a setting.
    pub(crate) fn read_declared_plugins(
        &self,
        prepared: &KongEnv,
    ) -> Result<Option<DeclarativePlugins>, Failure> {
        self.read_declared_text(prepared)?
            .map(|(text, place)| DeclarativePlugins::parse(text, place))
            .transpose()
    }

    /// The text of that configuration, and its *place* for messages: the name of the file or
    /// setting.
    pub(super) fn read_declared_text(
        &self,
        prepared: &KongEnv,
    ) -> Result<Option<(String, String)>, Failure> {
        if let Some(file) = self.declarative_file_path(prepared) {
            if let Ok(target) = Place::resolve(&file) {
                // Remember where the path's symbolic links lead, so that a later edit notices if
                // they were redirected. A redirection is harmless here: the file is only read, with
                // the rights of Kong's user.
                let _recorded = self.node.targets.check_and_record(&file, &target);
            }
            let text = read_text(&file, &self.node.identity().rights)?;
            return Ok(Some((text, file.display().to_string())));
        }
        if !prepared.home().is_declarative() {
            return Ok(None);
        }
        let Some(text) = self.declared_string(prepared)? else {
            return Ok(None);
        };
        Ok(Some((text, DECLARED_STRING.into())))
    }

    /// The declarative configuration that is written into a setting instead of a file. The value in
    /// kong.conf comes first; `prepared` has the settings of the last `kong prepare`.
    pub(super) fn declared_string(&self, prepared: &KongEnv) -> Result<Option<String>, Failure> {
        let text = self.node.read_conf()?.conf.get(DECLARED_STRING);
        Ok(text.or_else(|| prepared.get(DECLARED_STRING).map(str::to_owned)))
    }

    /// The error that tells the user where `plugin` is still declared, and what to do about it.
    pub(super) fn still_declared_failure(
        &self,
        prepared: &KongEnv,
        plugin: &PluginName,
        entities: &[Entity],
    ) -> Failure {
        // If Kong's ingress controller posts the configuration, name the Kubernetes objects to
        // change.
        if let Some(advice) = ingress::Objects::of(entities).advice()
            && self.is_posted(prepared)
        {
            let message = format!("{POSTED_CONFIG_NAME} still configures {plugin}: {advice}");
            return Failure::new(Code::DECLARED_IN_FILE, message);
        }

        let ids_written_by_kctl = self.managed_entries();
        let users_entities: Vec<&Entity> = entities
            .iter()
            .filter(|entity| !ids_written_by_kctl.contains(&entity.id))
            .collect();
        // If kctl wrote them all, the user has nothing to remove.
        if users_entities.is_empty()
            && let Some(file) = self.declarative_file_path(prepared)
        {
            let message = format!(
                "{} still has {} of {plugin}, which kctl wrote and deletes under --own-config",
                file.display(),
                plural::count(entities.len(), "configuration")
            );
            return Failure::new(Code::DECLARED_IN_FILE, message);
        }

        let (place, advice) = match self.read_declared_plugins(prepared) {
            Ok(Some(declared)) => (
                declared.place,
                "remove it there; kctl then reloads Kong and continues",
            ),
            // No readable file or setting has it, so assume that it was posted to the Admin API.
            _ => (
                POSTED_CONFIG_NAME.to_owned(),
                "post a configuration without it; kctl then continues",
            ),
        };
        let message = format!(
            "{place} still configures {plugin} ({}): {advice}",
            describe_targets(&users_entities)
        );
        Failure::new(Code::DECLARED_IN_FILE, message)
    }

    /// Returns the data planes that are late for the deletion of the plugin's entities. None can be
    /// late while the latest scan still finds `entities`; such a call records what to compare with.
    ///
    /// It fails with `DATA_PLANE_BEHIND` while a write may still be on its way to them, which takes
    /// up to `push_time`.
    pub(super) async fn find_planes_with_plugin(
        &self,
        plugin: &PluginName,
        entities: &[Entity],
        push_time: Duration,
    ) -> Result<Vec<LatePlane>, Failure> {
        let planes = self.data_planes().await?;
        if planes.is_empty() {
            return Ok(Vec::new());
        }
        if entities.is_empty() {
            self.check_deletion_had_time_to_arrive(plugin, &planes, push_time)?;
            self.find_late_data_planes().await
        } else {
            self.record_planes_before_deletion(plugin, entities, push_time)
                .await?;
            Ok(Vec::new())
        }
    }

    /// Gives connected data planes time for the push, before any of them counts as late.
    fn check_deletion_had_time_to_arrive(
        &self,
        plugin: &PluginName,
        planes: &[DataPlane],
        push_time: Duration,
    ) -> Result<(), Failure> {
        let unused_for = self.entities.detach_watches().record_unused(plugin);
        if unused_for < push_time && planes.iter().any(DataPlane::is_connected) {
            return Err(push_pending_failure(
                push_time,
                &format!("without {plugin}"),
            ));
        }
        Ok(())
    }

    /// Records the hash of each data plane's configuration. A data plane that still has this hash
    /// after the deletion is late.
    async fn record_planes_before_deletion(
        &self,
        plugin: &PluginName,
        entities: &[Entity],
        push_time: Duration,
    ) -> Result<(), Failure> {
        // Wait for a recent write to arrive, or the recorded hashes could be from before the plugin
        // was configured. The deletion would bring the same hashes back, and every data plane would
        // seem to be late.
        let has_recent_write = entities.iter().filter_map(age).any(|age| age < push_time);
        if has_recent_write {
            let which = format!("of {plugin} that was just written");
            return Err(push_pending_failure(push_time, &which));
        }
        self.record_data_planes().await?;
        self.entities.detach_watches().record_in_use(plugin);
        Ok(())
    }
}

/// Lists what the first few entities apply to, for a message.
fn describe_targets(entities: &[&Entity]) -> String {
    let mut targets: Vec<String> = entities
        .iter()
        .take(MAX_NAMED)
        .map(|entity| match entity.target.as_str() {
            "" => "global".to_owned(),
            target => target.to_owned(),
        })
        .collect();
    if entities.len() > MAX_NAMED {
        targets.push(format!("and {} more", entities.len() - MAX_NAMED));
    }
    targets.join("; ")
}

fn push_pending_failure(push_time: Duration, which_configuration: &str) -> Failure {
    let message = format!(
        "waiting up to {} s until the data planes have the configuration {which_configuration}",
        push_time.as_secs()
    );
    Failure::new(Code::DATA_PLANE_BEHIND, message)
}

/// For how long Kong has had this version of the entity.
fn age(entity: &Entity) -> Option<Duration> {
    let body: Value = serde_json::from_str(&entity.body).ok()?;
    let written = body["updated_at"]
        .as_f64()
        .or(body["created_at"].as_f64())?;
    let written = SystemTime::UNIX_EPOCH + Duration::try_from_secs_f64(written).ok()?;
    // An entity from the future has the age 0.
    Some(
        SystemTime::now()
            .duration_since(written)
            .unwrap_or_default(),
    )
}
