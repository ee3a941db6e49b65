//! Lists the configurations of a plugin in Kong, its entities, when the leader asks for the preview
//! of a removal.
//!
//! The leader's request to finish database migrations is handled here too, and shares the limit on
//! concurrent requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kctl_kong::entities::ingress;
use kctl_kong_config::compare::TAG;
use kctl_kong_config::ordering::Dependent;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::spec::{Entity, Failure};
use kctl_reconcile::gateway::{Gateway, POSTED_CONFIG_NAME};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Time limit for listing the entities, including the wait for another request to end.
const SCAN_TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit for looking up names. Objects without a name are shown by their id.
const NAME_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Most entities in an answer; about 200 KiB.
const MAX_ENTITIES: usize = 1_000;
/// Most names that are looked up for one answer.
const MAX_NAMES: usize = 20;
/// How many requests run at the same time. Each scans all pages of the Admin API.
const CONCURRENT_REQUESTS: usize = 1;

/// Tells the leader what in Kong refers to a plugin. Clones share the limit on requests.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct References {
    gateway: Arc<dyn Gateway>,
    permits: Arc<Semaphore>,
}

impl References {
    pub fn new(gateway: Arc<dyn Gateway>) -> Self {
        Self {
            gateway,
            permits: Arc::new(Semaphore::new(CONCURRENT_REQUESTS)),
        }
    }

    /// Answers within a few seconds, even if Kong does not.
    pub async fn find(&self, request: &pb::FindReferences) -> pb::References {
        let found = self.try_find(request).await;
        found.unwrap_or_else(|why| pb::References {
            id: request.id,
            failure: Some((&why).into()),
            ..pb::References::default()
        })
    }

    async fn try_find(&self, request: &pb::FindReferences) -> Result<pb::References, Failure> {
        let Ok(scan) = timeout(SCAN_TIMEOUT, self.scan(&request.plugin)).await else {
            let message = format!("the Admin API did not list its plugins within {SCAN_TIMEOUT:?}");
            return Err(Failure::new(Code::ADMIN_API_UNREACHABLE, message));
        };
        let (entities, orderings) = scan?;

        let first_entities = &entities[..entities.len().min(MAX_ENTITIES)];
        let names = self.look_up_names(first_entities).await;
        let declared_in = self.gateway.declarative_source();
        // A declarative configuration comes from a file, or was posted to the Admin API.
        let is_in_file = declared_in
            .as_ref()
            .is_some_and(|place| place != POSTED_CONFIG_NAME);
        Ok(pb::References {
            id: request.id,
            total: u32::try_from(entities.len()).unwrap_or(u32::MAX),
            first: first_entities
                .iter()
                .map(|e| to_reference(e, &names, is_in_file))
                .collect(),
            failure: None,
            orderings: orderings
                .into_iter()
                .take(MAX_ENTITIES)
                .map(|dependent| dependent.description)
                .collect(),
            declared_in: declared_in.unwrap_or_default(),
        })
    }

    /// Finishes Kong's pending migrations at the leader's request, unless another request runs.
    pub async fn finish_migrations(&self) {
        let Ok(_permit) = self.permits.try_acquire() else {
            // The leader asks again after a later heartbeat.
            return;
        };
        if let Err(failure) = self.gateway.finish_migrations().await {
            tracing::warn!(%failure, "could not finish the migrations yet");
        }
    }

    /// Returns the plugin's entities, and those of other plugins whose `ordering` field names it.
    async fn scan(&self, plugin: &str) -> Result<(Vec<Entity>, Vec<Dependent>), Failure> {
        let plugin = PluginName::parse(plugin)?;
        let _permit = self.permits.acquire().await;
        tokio::try_join!(
            self.gateway.scan(&plugin),
            self.gateway.find_orderings(&plugin)
        )
    }

    /// Looks up the names of the first few services, routes and consumers that the entities refer
    /// to.
    async fn look_up_names<'a>(&self, entities: &'a [Entity]) -> BTreeMap<Target<'a>, String> {
        let mut unique_targets = Vec::new();
        for target in entities.iter().flat_map(targets) {
            if unique_targets.len() < MAX_NAMES && !unique_targets.contains(&target) {
                unique_targets.push(target);
            }
        }

        let mut names = BTreeMap::new();
        let lookups = async {
            for target in unique_targets {
                let lookup = self
                    .gateway
                    .name_of(target.workspace, target.kind, target.id);
                if let Ok(Some(name)) = lookup.await {
                    names.insert(target, name);
                }
            }
        };
        // After the time limit, keep the names found so far.
        drop(timeout(NAME_LOOKUP_TIMEOUT, lookups).await);
        names
    }
}

/// An object that a configuration is attached to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Target<'a> {
    workspace: &'a str,
    /// Such as `route`.
    kind: &'a str,
    id: &'a str,
}

/// Parses the entity's `route=<id>,consumer=<id>`.
fn targets(entity: &Entity) -> impl Iterator<Item = Target<'_>> {
    let parts = entity
        .target
        .split(',')
        .filter_map(|part| part.split_once('='));
    parts.map(|(kind, id)| Target {
        workspace: &entity.workspace,
        kind,
        id,
    })
}

/// Describes an entity for the answer. Its tags tell whether kctl or the Kubernetes ingress
/// controller manages it.
fn to_reference(
    entity: &Entity,
    names: &BTreeMap<Target<'_>, String>,
    is_in_file: bool,
) -> pb::Reference {
    let attached_to = targets(entity).map(|target| {
        let name = names.get(&target).map_or(target.id, String::as_str);
        format!("{} {}", target.kind.replace('_', " "), name)
    });
    let body: serde_json::Value = serde_json::from_str(&entity.body).unwrap_or_default();
    let has_kctl_tag = body["tags"]
        .as_array()
        .is_some_and(|tags| tags.contains(&TAG.into()));
    let mut reference = pb::Reference {
        attached_to: attached_to.collect(),
        entity: Some(entity.into()),
        tagged: has_kctl_tag,
        from_ingress: false,
        delete_command: String::new(),
    };
    // A declarative file may be an export from a Kong in Kubernetes. It then still has the
    // controller's tags, although no controller manages its entities.
    if !is_in_file {
        reference.from_ingress = ingress::is_from_controller(&body);
        reference.delete_command = ingress::delete_command(&body).unwrap_or_default();
    }
    reference
}
