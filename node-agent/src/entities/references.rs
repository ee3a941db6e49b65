//! Finds the configurations that refer to a plugin when the control plane asks. Independent of the spec, needs no lease
//! and changes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kctl_kong_config::compare::TAG;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::proto::agent as pb;
use kctl_shared::spec::{Entity, Failure};
use tokio::sync::Semaphore;

use crate::gateway::entities::ingress;
use crate::gateway::{Gateway, POSTED};

/// Time limit for an answer; the control plane waits no longer.
const LIMIT: Duration = Duration::from_secs(4);
/// Time limit for looking up names. Objects without a name are shown by their id.
const NAMING: Duration = Duration::from_secs(1);
/// Most entities in an answer; about 200 KiB.
const LISTED: usize = 1_000;
/// Most names that are looked up for one answer.
const NAMED: usize = 20;
/// How many requests run at the same time. Each scans all pages of the Admin API.
const AT_ONCE: usize = 1;

/// Answers questions about references; clones share the limits.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct References {
    gateway: Arc<dyn Gateway>,
    turns: Arc<Semaphore>,
}

impl References {
    pub fn new(gateway: Arc<dyn Gateway>) -> Self {
        Self {
            gateway,
            turns: Arc::new(Semaphore::new(AT_ONCE)),
        }
    }

    /// Answers within a few seconds, even if Kong does not.
    pub async fn find(&self, asked: &pb::FindReferences) -> pb::References {
        let late = |_| {
            let message = format!("the Admin API did not list its plugins within {LIMIT:?}");
            Err(Failure::new(Code::ADMIN_API_UNREACHABLE, message))
        };
        let found = tokio::time::timeout(LIMIT, self.scan(&asked.plugin))
            .await
            .unwrap_or_else(late);
        let entities = match found {
            Ok(entities) => entities,
            Err(why) => {
                return pb::References {
                    id: asked.id,
                    failure: Some((&why).into()),
                    ..pb::References::default()
                };
            }
        };

        let listed = &entities[..entities.len().min(LISTED)];
        let names = self.names(listed).await;
        let declared_in = self.gateway.declared_in();
        let in_file = declared_in.as_ref().is_some_and(|place| place != POSTED);
        pb::References {
            id: asked.id,
            total: u32::try_from(entities.len()).unwrap_or(u32::MAX),
            first: listed
                .iter()
                .map(|e| reference(e, &names, in_file))
                .collect(),
            failure: None,
            declared_in: declared_in.unwrap_or_default(),
        }
    }

    pub async fn finish_migrations(&self) {
        let Ok(_turn) = self.turns.try_acquire() else {
            return;
        };
        if let Err(failure) = self.gateway.finish_migrations().await {
            tracing::warn!(%failure, "could not finish the migrations yet");
        }
    }

    async fn scan(&self, plugin: &str) -> Result<Vec<Entity>, Failure> {
        let plugin = PluginName::parse(plugin)?;
        let _turn = self.turns.acquire().await;
        self.gateway.scan(&plugin).await
    }

    async fn names<'a>(&self, entities: &'a [Entity]) -> BTreeMap<Target<'a>, String> {
        let mut wanted = Vec::new();
        for target in entities.iter().flat_map(targets) {
            if wanted.len() < NAMED && !wanted.contains(&target) {
                wanted.push(target);
            }
        }

        let mut names = BTreeMap::new();
        let look = async {
            for (workspace, kind, id) in wanted {
                if let Ok(Some(name)) = self.gateway.name_of(workspace, kind, id).await {
                    names.insert((workspace, kind, id), name);
                }
            }
        };
        // After the time limit, keep the names found so far.
        drop(tokio::time::timeout(NAMING, look).await);
        names
    }
}

/// The workspace, kind and id of an object that a configuration is attached to.
type Target<'a> = (&'a str, &'a str, &'a str);

/// One for each part of `route=<id>,consumer=<id>`.
fn targets(entity: &Entity) -> impl Iterator<Item = Target<'_>> {
    let parts = entity
        .target
        .split(',')
        .filter_map(|part| part.split_once('='));
    parts.map(|(kind, id)| (entity.workspace.as_str(), kind, id))
}

/// `in_file`: the entity is in a declarative file. That can be an export with the ingress controller's tags.
fn reference(
    entity: &Entity,
    names: &BTreeMap<Target<'_>, String>,
    in_file: bool,
) -> pb::Reference {
    let attached_to = targets(entity).map(|target @ (_, kind, id)| {
        format!(
            "{} {}",
            kind.replace('_', " "),
            names.get(&target).map_or(id, String::as_str)
        )
    });
    let body: serde_json::Value = serde_json::from_str(&entity.body).unwrap_or_default();
    let tagged = body["tags"]
        .as_array()
        .is_some_and(|tags| tags.contains(&TAG.into()));
    pb::Reference {
        attached_to: attached_to.collect(),
        entity: Some(entity.into()),
        tagged,
        from_ingress: !in_file && ingress::owns(&body),
        delete_command: ingress::delete_command(&body)
            .filter(|_| !in_file)
            .unwrap_or_default(),
    }
}
