//! The Admin API's endpoints for services, routes, consumers, plugins and API keys.
//!
//! A path names a collection (`/plugins`) or one entity (`/plugins/{key}`), possibly below a parent
//! (`/services/{key}/plugins`). `{key}` is an entity's id or its name.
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
use crate::kong::db::{ApiError, Data, PageQuery, ParentFilter};
use crate::kong::exchange::Incoming;
use crate::kong::lua::Refusal;
use crate::kong::node::WorkerState;

/// A table of Kong's datastore.
#[derive(Clone, Copy)]
struct Table {
    /// The kind of its entities, such as `services`.
    kind: &'static str,
    /// The field by which other entities refer to one, such as `service`.
    reference_field: &'static str,
}

/// The table that a path segment names.
fn table_of(segment: &str) -> Option<Table> {
    let (kind, reference_field) = match segment {
        "services" => ("services", "service"),
        "routes" => ("routes", "route"),
        "consumers" => ("consumers", "consumer"),
        "plugins" => ("plugins", "plugin"),
        "key-auth" | "key-auths" => ("keyauth_credentials", "credential"),
        _ => return None,
    };
    Some(Table {
        kind,
        reference_field,
    })
}

/// Like [`table_of`], but API keys exist only while the plugin `key-auth` is loaded.
fn available_table(node: &WorkerState, segment: &str) -> Option<Table> {
    let table = table_of(segment)?;
    if table.kind == "keyauth_credentials" && !node.engine.host().conf.has_plugin("key-auth") {
        return None;
    }
    Some(table)
}

/// The table that a path segment names below a parent. `None` if Kong has no such path.
fn nested_table(node: &WorkerState, parent: Table, segment: &str) -> Option<Table> {
    let child = available_table(node, segment)?;
    match (parent.kind, child.kind) {
        ("services", "routes" | "plugins")
        | ("routes", "plugins")
        | ("consumers", "plugins" | "keyauth_credentials") => Some(child),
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
    node: &'a WorkerState,
    request: &'a Incoming,
    kind: &'static str,
    parent: Option<Parent>,
    /// Path of the collection, for the link to its next page.
    path: String,
}

/// Serves a path; `None` when it names no collection of Kong's.
pub fn handle(node: &Rc<WorkerState>, request: &Incoming, segments: &[&str]) -> Option<Answer> {
    let (collection, rest) = segments.split_first()?;
    let table = available_table(node, collection)?;
    let target = Target {
        node,
        request,
        kind: table.kind,
        parent: None,
        path: format!("/{collection}"),
    };
    Some(match rest {
        [] => target.serve_collection(),
        [key] => target.serve_entity(key),
        [key, field @ ("service" | "route" | "consumer")] => {
            serve_foreign_key(node, request, table.kind, key, field)
        }
        // Such as `/services/{key}/plugins`, perhaps followed by the key of one plugin.
        [key, child, child_key @ ..] if child_key.len() <= 1 => {
            let child_table = nested_table(node, table, child)?;
            let parent = match find_parent(node, table, key) {
                Ok(parent) => parent,
                Err(error) => return Some(Err(error)),
            };
            let children = Target {
                kind: child_table.kind,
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

fn find_parent(node: &WorkerState, table: Table, key: &str) -> Result<Parent, ApiError> {
    let data = read(node)?;
    let entity = data.find(table.kind, key).ok_or_else(ApiError::not_found)?;
    let id = entity["id"].as_str().ok_or_else(ApiError::not_found)?;
    Ok(Parent {
        field: table.reference_field,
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

fn read(node: &WorkerState) -> Result<Rc<Data>, ApiError> {
    Ok(node.store().read()?)
}

/// Serves a path like `/plugins/{id}/service`: the entity that a foreign key refers to.
fn serve_foreign_key(
    node: &WorkerState,
    request: &Incoming,
    kind: &str,
    key: &str,
    field: &str,
) -> Answer {
    let data = read(node)?;
    let entity = data.find(kind, key).ok_or_else(ApiError::not_found)?;
    let id = entity[field]["id"]
        .as_str()
        .ok_or_else(ApiError::not_found)?;
    let referenced_table = table_of(&format!("{field}s")).ok_or_else(ApiError::not_found)?;
    if request.parts.method == Method::DELETE {
        return Err(ApiError::method_not_allowed());
    }
    Target {
        node,
        request,
        kind: referenced_table.kind,
        parent: None,
        // A single entity has no next page.
        path: String::new(),
    }
    .serve_entity(id)
}

impl Target<'_> {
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
                let data = read(self.node)?;
                let stored = self
                    .find_in_scope(&data, &key)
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
    fn find_in_scope<'d>(&self, data: &'d Data, key: &str) -> Option<&'d Value> {
        let entity = data.find(self.kind, key)?;
        match &self.parent {
            Some(parent) if entity[parent.field]["id"] != parent.id => None,
            _ => Some(entity),
        }
    }

    /// Converts stored entities to the shape of the schemas that are loaded now.
    fn apply_current_schemas(&self, stored: Vec<Value>) -> Result<Vec<Value>, ApiError> {
        self.node
            .engine
            .read(self.kind, stored)
            .map_err(|error| to_api_error(Refusal::Thrown(error.to_string())))
    }

    fn apply_current_schema(&self, stored: Value) -> Result<Value, ApiError> {
        self.apply_current_schemas(vec![stored])?
            .pop()
            .ok_or_else(ApiError::not_found)
    }

    fn list(&self) -> Answer {
        let query = PageQuery {
            is_dbless: !self.node.store().is_database(),
            ..page_query(self.request)
        };
        let args = body::parse_form(self.request.parts.uri.query().unwrap_or_default());
        if self.path == "/consumers"
            && let Some(custom_id) = args["custom_id"].as_str()
        {
            return self.list_by_custom_id(custom_id);
        }

        let scope: ParentFilter<'_> = self
            .parent
            .as_ref()
            .map(|parent| (parent.field, parent.id.as_str()));
        let mut page = read(self.node)?.page(self.kind, scope, &query)?;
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
        let data = read(self.node)?;
        let consumers: Vec<&Value> = data
            .all(self.kind)
            .filter(|row| row["custom_id"] == custom_id)
            .collect();
        Ok((200, json!({"data": consumers, "next": null})))
    }
}

/// Converts a schema's refusal into the Admin API's error. Logs it if Lua code threw.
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
