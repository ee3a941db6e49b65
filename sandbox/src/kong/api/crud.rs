//! The Admin API's endpoints for services, routes, consumers, plugins and API keys.
//!
//! A path names a collection (`/plugins`) or one entity (`/plugins/{key}`), possibly below a parent
//! (`/services/{key}/plugins`). `{key}` is an entity's id or its name. A `kind` is the datastore's
//! name for a collection.
//!
//! This is part of kctl's imitation of Kong. Kong's errors differ between these forms of a path,
//! and the handlers copy the differences.
//!
//! This file resolves the path and answers reads. [`writes`] creates, changes and deletes entities.

mod writes;

use std::rc::Rc;

use http::Method;
use serde_json::{Value, json};

use super::{Answer, body};
use crate::kong::db::{ApiError, Data, PageQuery, ParentFilter, reference_field};
use crate::kong::exchange::Incoming;
use crate::kong::lua::Refusal;
use crate::kong::node::WorkerState;

/// The kind that a path segment names. API keys exist only while the plugin `key-auth` is loaded.
fn kind_of(worker: &WorkerState, segment: &str) -> Option<&'static str> {
    match segment {
        "services" => Some("services"),
        "routes" => Some("routes"),
        "consumers" => Some("consumers"),
        "plugins" => Some("plugins"),
        "key-auth" | "key-auths" if worker.conf().has_plugin("key-auth") => {
            Some("keyauth_credentials")
        }
        _ => None,
    }
}

/// The kind that a path segment names below a parent. `None` if Kong has no such path.
fn nested_kind_of(worker: &WorkerState, parent_kind: &str, segment: &str) -> Option<&'static str> {
    let kind = kind_of(worker, segment)?;
    match (parent_kind, kind) {
        ("services", "routes" | "plugins")
        | ("routes", "plugins")
        | ("consumers", "plugins" | "keyauth_credentials") => Some(kind),
        _ => None,
    }
}

/// The entity that a path names before a nested collection: the service in `/services/a/plugins`.
struct Parent {
    /// The field by which the nested entities refer to it, such as `service`.
    field: &'static str,
    id: String,
}

/// A request to one collection, perhaps below a parent.
struct Target<'a> {
    worker: &'a WorkerState,
    request: &'a Incoming,
    kind: &'static str,
    parent: Option<Parent>,
    /// Path of the collection, for the link to its next page.
    path: String,
}

/// Serves a path; `None` when it names no collection of Kong's.
pub fn handle(worker: &Rc<WorkerState>, request: &Incoming, segments: &[&str]) -> Option<Answer> {
    let (collection, rest) = segments.split_first()?;
    let kind = kind_of(worker, collection)?;
    let target = Target {
        worker,
        request,
        kind,
        parent: None,
        path: format!("/{collection}"),
    };
    Some(match rest {
        [] => target.serve_collection(),
        [key] => target.serve_entity(key),
        [key, field @ ("service" | "route" | "consumer")] => target.serve_foreign_key(key, field),
        // Such as `/services/{key}/plugins`, perhaps followed by the key of one plugin.
        [key, child, child_key @ ..] if child_key.len() <= 1 => {
            let child_kind = nested_kind_of(worker, kind, child)?;
            let parent = match find_parent(worker, kind, key) {
                Ok(parent) => parent,
                Err(error) => return Some(Err(error)),
            };
            let children = Target {
                kind: child_kind,
                parent: Some(parent),
                path: format!("/{collection}/{key}/{child}"),
                ..target
            };
            match child_key.first() {
                Some(child_key) => children.serve_entity(child_key),
                None => children.serve_collection(),
            }
        }
        _ => return None,
    })
}

fn find_parent(worker: &WorkerState, kind: &'static str, key: &str) -> Result<Parent, ApiError> {
    let data = worker.store().read()?;
    let entity = data.find(kind, key).ok_or_else(ApiError::not_found)?;
    let id = entity["id"].as_str().ok_or_else(ApiError::not_found)?;
    Ok(Parent {
        field: reference_field(kind),
        id: id.to_owned(),
    })
}

/// Reads the paging parameters from the request's query.
pub fn page_query(request: &Incoming) -> PageQuery {
    let args = body::parse_form(request.parts.uri.query().unwrap_or_default());
    let arg = |name: &str| args[name].as_str().map(str::to_owned);
    PageQuery {
        size: arg("size"),
        offset: arg("offset"),
        tags: arg("tags"),
        // A node without a database encodes offsets differently. There, `Target::list` sets this.
        is_dbless: false,
    }
}

impl Target<'_> {
    /// Serves a path like `/plugins/{id}/service`: the entity that a foreign key refers to.
    fn serve_foreign_key(self, key: &str, field: &str) -> Answer {
        let data = self.worker.store().read()?;
        let entity = data.find(self.kind, key).ok_or_else(ApiError::not_found)?;
        let id = entity[field]["id"]
            .as_str()
            .ok_or_else(ApiError::not_found)?;
        let kind = kind_of(self.worker, &format!("{field}s")).ok_or_else(ApiError::not_found)?;
        if self.request.parts.method == Method::DELETE {
            return Err(ApiError::method_not_allowed());
        }
        Self { kind, ..self }.serve_entity(id)
    }

    fn serve_collection(&self) -> Answer {
        match self.request.parts.method {
            Method::GET | Method::HEAD => self.list(),
            Method::POST => self.create(),
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    fn serve_entity(&self, key: &str) -> Answer {
        let key = body::unescape(key);
        match self.request.parts.method {
            Method::GET | Method::HEAD => {
                let data = self.worker.store().read()?;
                let stored = self
                    .find_under_parent(&data, &key)
                    .ok_or_else(ApiError::not_found)?;
                Ok((200, self.apply_current_schema(stored.clone())?))
            }
            Method::PATCH => self.update(&key),
            Method::PUT => self.upsert(&key),
            Method::DELETE => self.delete(&key),
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    /// Finds the entity with this key, unless it belongs to another parent than that of the path.
    fn find_under_parent<'d>(&self, data: &'d Data, key: &str) -> Option<&'d Value> {
        let entity = data.find(self.kind, key)?;
        match &self.parent {
            Some(parent) if entity[parent.field]["id"] != parent.id => None,
            _ => Some(entity),
        }
    }

    /// Converts stored entities to the schemas that are loaded now, which an upgrade of a plugin
    /// may have changed.
    fn apply_current_schemas(&self, stored: Vec<Value>) -> Result<Vec<Value>, ApiError> {
        self.worker
            .engine
            .apply_current_schemas(self.kind, stored)
            .map_err(|error| to_api_error(Refusal::Thrown(error.to_string())))
    }

    fn apply_current_schema(&self, stored: Value) -> Result<Value, ApiError> {
        self.apply_current_schemas(vec![stored])?
            .pop()
            .ok_or_else(ApiError::not_found)
    }

    fn list(&self) -> Answer {
        let query = PageQuery {
            is_dbless: !self.worker.store().is_database(),
            ..page_query(self.request)
        };
        let args = body::parse_form(self.request.parts.uri.query().unwrap_or_default());
        if self.path == "/consumers"
            && let Some(custom_id) = args["custom_id"].as_str()
        {
            return self.list_by_custom_id(custom_id);
        }

        let parent: ParentFilter<'_> = self
            .parent
            .as_ref()
            .map(|parent| (parent.field, parent.id.as_str()));
        let data = self.worker.store().read()?;
        let mut page = data.page(self.kind, parent, &query)?;
        page.data = self.apply_current_schemas(page.data)?;
        // Below a parent, Kong's link to the next page loses the query.
        let next_query = match self.parent {
            Some(_) => None,
            None => Some(&query),
        };
        Ok((200, page.answer(&self.path, next_query)))
    }

    /// `GET /consumers?custom_id=…`, which has no pages.
    fn list_by_custom_id(&self, custom_id: &str) -> Answer {
        if custom_id.is_empty() {
            return Err(ApiError::plain(400, "custom_id must be an unempty string"));
        }
        let data = self.worker.store().read()?;
        let consumers: Vec<&Value> = data
            .all(self.kind)
            .filter(|row| row["custom_id"] == custom_id)
            .collect();
        Ok((200, json!({"data": consumers, "next": null})))
    }
}

/// Converts the reason why a schema refused an entity into the Admin API's error. Logs it if Lua
/// code threw.
pub fn to_api_error(refusal: Refusal) -> ApiError {
    match refusal {
        Refusal::Fields(fields) => ApiError::schema_violation(fields),
        Refusal::Unresolved(fields) => ApiError::unresolved(fields),
        Refusal::Thrown(error) => {
            log_thrown(&error);
            ApiError::unexpected()
        }
    }
}

/// Logs an error that Lua code threw in the Admin API, with the line that a real Kong logs.
pub fn log_thrown(error: &impl std::fmt::Display) {
    crate::kong::log::write(
        "error",
        &format!(
            "*2 [lua] api_helpers.lua:526: handle_error(): {error}, client: 127.0.0.1, \
             server: kong_admin"
        ),
    );
}
