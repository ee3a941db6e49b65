//! Reads and writes the plugin entities of all workspaces.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::ordering::{Dependent, depends_on};
use kctl_kong_config::scope::ScopeKind;
use kctl_kong_config::secret::Secrets;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Entity, Failure};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::{AdminApi, Workspace, bad_response, error_message, status_failure, to_printable_line};
use crate::entities::ingress;
use crate::phrases;

/// An error quotes at most this much of an invalid id.
const MAX_QUOTED_ID_CHARS: usize = 80;

impl AdminApi {
    /// All entities of `plugin`, from every page of every workspace.
    ///
    /// # Errors
    /// As [`Self::root`]; pages that repeat themselves are `ADMIN_API_BAD_ANSWER`.
    pub async fn entities(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure> {
        Ok(self.entities_of(&[plugin]).await?.pop().unwrap_or_default())
    }

    /// One sorted list of entities for each of `plugins`, in their order. Reads the pages once.
    ///
    /// # Errors
    /// As [`Self::entities`].
    pub async fn entities_of(&self, plugins: &[&PluginName]) -> Result<Vec<Vec<Entity>>, Failure> {
        let mut entities_by_plugin = vec![Vec::new(); plugins.len()];
        self.for_each_entity(|workspace, id, row| {
            if let Some(at) = plugins
                .iter()
                .position(|plugin| row["name"] == plugin.as_str())
            {
                entities_by_plugin[at].push(entity_from_row(id, row, &workspace.name));
            }
        })
        .await?;
        entities_by_plugin
            .iter_mut()
            .for_each(|entities| entities.sort());
        Ok(entities_by_plugin)
    }

    /// Those of `plugins` that have entities. Each comes with the Kubernetes objects from which the
    /// ingress controller made its entities, if any.
    ///
    /// # Errors
    /// As [`Self::entities`].
    pub async fn find_uses(
        &self,
        plugins: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, ingress::KubernetesObjects>, Failure> {
        let mut uses = BTreeMap::<String, ingress::KubernetesObjects>::new();
        self.for_each_entity(|_, _, row| {
            if let Some(plugin) = row["name"].as_str().filter(|name| plugins.contains(*name)) {
                uses.entry(plugin.to_owned()).or_default().add(row);
            }
        })
        .await?;
        Ok(uses)
    }

    /// Calls `visit` with the workspace, the id and the row of every entity.
    pub(super) async fn for_each_entity(
        &self,
        mut visit: impl FnMut(&Workspace<'_>, &str, &Value) + Send,
    ) -> Result<(), Failure> {
        for workspace in self.open_workspaces().await? {
            workspace
                .for_each_row("plugins", |id, row| visit(&workspace, id, row))
                .await?;
        }
        Ok(())
    }

    /// The name of the service, route, consumer or consumer group with this `id`. `kind` says which
    /// of these it is, in the singular.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn name_of(
        &self,
        workspace: &str,
        kind: &str,
        id: &str,
    ) -> Result<Option<String>, Failure> {
        check_id(id)?;
        let path = self.open(workspace).path(&format!("{kind}s/{id}"));
        let object = self.get_json(&path).await?;
        let names = ["name", "username", "custom_id"].into_iter();
        let mut names = names.filter_map(|key| object[key].as_str());
        Ok(names.find(|name| !name.is_empty()).map(to_printable_line))
    }

    /// The plugin entity with this id in the default workspace.
    ///
    /// # Errors
    /// As [`Self::delete`].
    pub async fn entity(&self, id: &str) -> Result<Option<Value>, Failure> {
        check_id(id)?;
        self.get_optional(&format!("/plugins/{id}")).await
    }

    /// Deletes by id, in every workspace. A missing entity counts as success.
    ///
    /// # Errors
    /// As [`Self::root`]; `BAD_ENTITY_ID` when `id` is not a UUID.
    pub async fn delete(&self, id: &str) -> Result<(), Failure> {
        check_id(id)?;
        for workspace in self.open_workspaces().await? {
            let path = workspace.path(&format!("plugins/{id}"));
            let (status, body) = self.request(Method::DELETE, &path).await?;
            if !matches!(
                status,
                StatusCode::NO_CONTENT | StatusCode::OK | StatusCode::NOT_FOUND
            ) {
                return Err(status_failure(&format!("DELETE {path}"), status, &body));
            }
        }
        Ok(())
    }

    /// Creates or replaces the entity with its id and body, in its workspace. Returns it as Kong
    /// has stored it.
    ///
    /// # Errors
    /// `ENTITY_REFUSED` with Kong's message, values masked, when Kong rejects the entity for good:
    /// an entity that it refers to is gone, another entity is in its place, or it no longer fits
    /// the schema. Otherwise as [`Self::delete`].
    pub async fn put(&self, entity: &Entity) -> Result<Value, Failure> {
        self.write(Method::PUT, entity, &entity.body).await
    }

    /// Like [`Self::put`], but changes only `fields`. The entity's body serves to mask errors.
    ///
    /// # Errors
    /// As [`Self::put`]; `CONFIG_CHANGED` when Kong lacks the entity.
    pub async fn patch(&self, entity: &Entity, fields: &Value) -> Result<Value, Failure> {
        self.write(Method::PATCH, entity, &fields.to_string()).await
    }

    async fn write(&self, method: Method, entity: &Entity, sent: &str) -> Result<Value, Failure> {
        check_id(&entity.id)?;
        let workspace = self.open(&entity.workspace);
        let path = workspace.path(&format!("plugins/{}", entity.id));
        let (status, body) = self.send(method.clone(), &path, Some(sent)).await?;
        let message = error_message(&body);
        match status {
            StatusCode::OK | StatusCode::CREATED => serde_json::from_slice(&body)
                .map_err(|_| bad_response(&format!("{method} {path}: the answer is not JSON"))),
            StatusCode::NOT_FOUND if method == Method::PATCH => {
                let message = "a configuration is being deleted without kctl";
                Err(Failure::new(Code::CONFIG_CHANGED, message))
            }
            // "not enabled" is temporary: the worker that answered has not loaded the plugin yet.
            _ if is_refusal(status) && !message.contains(phrases::NOT_ENABLED) => {
                // The viewers of all groups see the message, so no value may stay in it.
                let values = [&entity.body[..], sent].map(|json| {
                    let mut entity: Value = serde_json::from_str(json).unwrap_or_default();
                    entity.get_mut("config").map(Value::take)
                });
                let message = Secrets::all().scrub(&json!({ "config": values }), &message);
                Err(Failure::new(
                    Code::ENTITY_REFUSED,
                    to_printable_line(&message),
                ))
            }
            _ => Err(status_failure(&format!("{method} {path}"), status, &body)),
        }
    }

    /// The entities whose `ordering` names `plugin`, each with its path in the Admin API.
    ///
    /// # Errors
    /// As [`Self::entities`].
    pub async fn find_orderings(&self, plugin: &str) -> Result<Vec<Dependent>, Failure> {
        let mut found = Vec::new();
        self.for_each_entity(|workspace, id, row| {
            if depends_on(row, plugin) {
                let name = row["name"].as_str().unwrap_or_default();
                let path = workspace.path(&format!("plugins/{id}"));
                found.push(Dependent {
                    plugin: name.to_owned(),
                    description: format!("{name} ({path})"),
                });
            }
        })
        .await?;
        Ok(found)
    }

    /// Whether this Kong knows the field `ordering`: its first plugin entity has it, even as null.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn shows_ordering(&self) -> Result<bool, Failure> {
        let page = self.get_json("/plugins?size=1").await?;
        Ok(page["data"][0].get("ordering").is_some())
    }
}

/// Whether this status of a write means that Kong rejects the entity. Kong before 1.0 has no
/// `PUT /plugins/ID`, and answers 405.
fn is_refusal(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::BAD_REQUEST
            | StatusCode::CONFLICT
            | StatusCode::NOT_FOUND
            | StatusCode::METHOD_NOT_ALLOWED
    )
}

fn check_id(id: &str) -> Result<(), Failure> {
    if uuid::Uuid::parse_str(id).is_ok() {
        return Ok(());
    }
    let excerpt: String = id.chars().take(MAX_QUOTED_ID_CHARS).collect();
    Err(Failure::new(
        Code::BAD_ENTITY_ID,
        format!("{excerpt:?} is not the id of a plugin entity"),
    ))
}

pub(crate) fn entity_from_row(id: &str, row: &Value, workspace: &str) -> Entity {
    let (scope, target) = format_scope(|kind| row[kind.as_str()]["id"].as_str());
    Entity {
        id: id.to_owned(),
        scope,
        target,
        body: row.to_string(),
        workspace: workspace.to_owned(),
    }
}

/// Formats the [`Entity::scope`] (`route+consumer`) and [`Entity::target`] (`route=r,consumer=c`)
/// of a plugin entity. `target` gives the object of each kind that it is attached to.
pub(crate) fn format_scope<'a>(target: impl Fn(ScopeKind) -> Option<&'a str>) -> (String, String) {
    let mut kinds = Vec::new();
    let mut targets = Vec::new();
    for kind in ScopeKind::ALL {
        if let Some(name) = target(kind) {
            kinds.push(kind.as_str());
            targets.push(format!("{}={name}", kind.as_str()));
        }
    }
    let scope = if kinds.is_empty() {
        "global".to_owned()
    } else {
        kinds.join("+")
    };
    (scope, targets.join(","))
}
