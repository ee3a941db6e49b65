//! The Admin API's endpoints for services, routes, consumers, plugins and API keys.
//!
//! A path names a collection (`/plugins`) or one entity (`/plugins/{key}`), possibly below a parent
//! (`/services/{key}/plugins`). A *key* is an entity's id or its name.
//!
//! This is part of kctl's imitation of Kong. Kong's errors differ between these forms of a path,
//! and the handlers copy the differences.
//!
//! The Lua engine's `insert`, `update` and `upsert` only validate and complete an entity.
//! [`Target::commit`] then stores it.

use std::rc::Rc;

use http::Method;
use serde_json::{Value, json};

use super::{Answer, body};
use crate::kong::db::{ApiError, Data, PageQuery, Scope, name_field};
use crate::kong::exchange::Incoming;
use crate::kong::lua::{EntityInput, Refusal};
use crate::kong::node::Node;

/// A kind of entity.
#[derive(Clone, Copy)]
struct Kind {
    /// Its name in the datastore, such as `services`.
    table: &'static str,
    /// The field by which other entities refer to one, such as `service`.
    reference_field: &'static str,
}

/// The kind of entity that a path segment names.
fn kind_of(segment: &str) -> Option<Kind> {
    let (table, reference_field) = match segment {
        "services" => ("services", "service"),
        "routes" => ("routes", "route"),
        "consumers" => ("consumers", "consumer"),
        "plugins" => ("plugins", "plugin"),
        "key-auth" | "key-auths" => ("keyauth_credentials", "credential"),
        _ => return None,
    };
    Some(Kind {
        table,
        reference_field,
    })
}

/// Like [`kind_of`], but API keys exist only while the plugin `key-auth` is loaded.
fn available_kind(node: &Node, segment: &str) -> Option<Kind> {
    let kind = kind_of(segment)?;
    if kind.table == "keyauth_credentials" && !node.engine.host().conf.has_plugin("key-auth") {
        return None;
    }
    Some(kind)
}

fn can_nest(parent_kind: &str, child_kind: &str) -> bool {
    matches!(
        (parent_kind, child_kind),
        ("services", "routes" | "plugins")
            | ("routes", "plugins")
            | ("consumers", "plugins" | "keyauth_credentials")
    )
}

/// A request to one collection, perhaps below a parent.
struct Target<'a> {
    node: &'a Node,
    request: &'a Incoming,
    kind: &'static str,
    /// The field that refers to the parent, and the parent's id: `("service", ID)`.
    parent: Option<(&'static str, String)>,
    /// Path of the collection, for the link to its next page.
    path: String,
}

/// Serves a path; `None` when it names no collection of Kong's.
pub fn handle(node: &Rc<Node>, request: &Incoming, segments: &[&str]) -> Option<Answer> {
    let (collection, rest) = segments.split_first()?;
    let kind = available_kind(node, collection)?;
    let target = Target {
        node,
        request,
        kind: kind.table,
        parent: None,
        path: format!("/{collection}"),
    };
    Some(match rest {
        [] => target.serve_collection(),
        [key] => target.serve_entity(key),
        [key, field @ ("service" | "route" | "consumer")] => {
            serve_foreign_key(node, request, kind.table, key, field)
        }
        // Such as `/services/{key}/plugins`, perhaps followed by the key of one plugin.
        [key, child] | [key, child, _] => {
            let child_kind = available_kind(node, child)?;
            if !can_nest(kind.table, child_kind.table) {
                return None;
            }
            find_id(node, kind.table, key).and_then(|parent_id| {
                let children = Target {
                    kind: child_kind.table,
                    parent: Some((kind.reference_field, parent_id)),
                    path: format!("/{collection}/{key}/{child}"),
                    ..target
                };
                match rest.get(2) {
                    Some(child_key) => children.serve_entity(child_key),
                    None => children.serve_collection(),
                }
            })
        }
        _ => return None,
    })
}

fn find_id(node: &Node, kind: &str, key: &str) -> Result<String, ApiError> {
    let data = read(node)?;
    let id = data
        .find(kind, key)
        .and_then(|entity| entity["id"].as_str());
    id.map(str::to_owned).ok_or_else(ApiError::not_found)
}

/// Reads the paging parameters from the request's query.
pub fn page_query(request: &Incoming) -> PageQuery {
    let args = body::parse_form(request.parts.uri.query().unwrap_or_default());
    let arg = |name: &str| args[name].as_str().map(str::to_owned);
    PageQuery {
        size: arg("size"),
        offset: arg("offset"),
        tags: arg("tags"),
        // This only selects the form of offsets. `Target::list` sets it for its node.
        is_dbless: false,
    }
}

fn read(node: &Node) -> Result<Rc<Data>, ApiError> {
    Ok(node.store().read()?)
}

/// Serves a path like `/plugins/{id}/service`: the entity that a foreign key refers to.
fn serve_foreign_key(
    node: &Node,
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
    let referenced_kind = kind_of(&format!("{field}s")).ok_or_else(ApiError::not_found)?;
    if request.parts.method == Method::DELETE {
        return Err(ApiError::method_not_allowed());
    }
    Target {
        node,
        request,
        kind: referenced_kind.table,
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
        let has_right_parent = self
            .parent
            .as_ref()
            .is_none_or(|(field, id)| entity[field]["id"].as_str() == Some(id));
        has_right_parent.then_some(entity)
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

        let scope: Scope<'_> = self
            .parent
            .as_ref()
            .map(|(field, id)| (*field, id.as_str()));
        let mut page = read(self.node)?.page(self.kind, scope, &query)?;
        page.data = self.apply_current_schemas(page.data)?;
        // Below a parent, Kong's link to the next page loses the query.
        let next_query = self.parent.is_none().then_some(&query);
        Ok((200, page.answer(&self.path, next_query)))
    }

    /// `GET /consumers?custom_id=…`, which has no pages.
    fn list_by_custom_id(&self, custom_id: &str) -> Answer {
        if custom_id.is_empty() {
            return Err(ApiError::plain(400, "custom_id must be an unempty string"));
        }
        let data = read(self.node)?;
        let found: Vec<&Value> = data
            .all(self.kind)
            .filter(|row| row["custom_id"] == custom_id)
            .collect();
        Ok((200, json!({"data": found, "next": null})))
    }

    /// Decodes the body, and adds the reference to the parent of the path.
    fn decode_body(&self) -> Result<body::DecodedBody, ApiError> {
        let mut decoded = body::decode(self.request)?;
        if let Some((field, id)) = &self.parent {
            decoded.value[*field] = json!({"id": id});
        }
        Ok(decoded)
    }

    /// Refuses the write on a node without a database, which Kong does after it has validated the
    /// entity. `key` is that of the path, if it names an entity.
    fn ensure_writable(&self, verb: &str, key: Option<&str>) -> Result<(), ApiError> {
        if self.node.store().is_writable() {
            return Ok(());
        }
        let named_by = key.and_then(|key| self.name_field_for(key));
        Err(ApiError::no_database(verb, self.kind, named_by))
    }

    fn create(&self) -> Answer {
        let body::DecodedBody { value, is_text } = self.decode_body()?;
        let input = EntityInput {
            value: &value,
            is_text,
            by_name: false,
        };
        let entity = self
            .node
            .engine
            .insert(self.kind, &input)
            .map_err(to_api_error)?;
        self.ensure_writable("create", None)?;
        let entity = self.commit(|data| data.create(self.kind, entity))?;
        Ok((201, self.apply_current_schema(entity)?))
    }

    /// `PATCH`: merges the body into an existing entity.
    fn update(&self, key: &str) -> Answer {
        let patch = self.decode_body()?;
        let entity = self.commit(|data| {
            let Some(stored) = self.find_in_scope(data, key) else {
                // Kong has two kinds of 404. The plain one comes from a lookup before the update,
                // which Kong makes below a parent, and for a plugin whose name is not in the body.
                let is_looked_up = self.parent.is_some()
                    || (self.kind == "plugins" && patch.value["name"].is_null());
                return Err(if is_looked_up {
                    ApiError::not_found()
                } else {
                    self.missing_entity_error(key)
                });
            };

            let input = EntityInput {
                value: &patch.value,
                is_text: patch.is_text,
                by_name: !is_id(key),
            };
            let mut merged = self
                .node
                .engine
                .update(self.kind, stored, &input)
                .map_err(to_api_error)?;
            self.ensure_writable("update", Some(key))?;

            // A patch cannot change the id.
            if input.by_name {
                merged["id"] = stored["id"].clone();
            } else if merged["id"] != stored["id"] {
                return Err(self.missing_entity_error(key));
            }
            data.put(self.kind, merged)
        })?;
        Ok((200, self.apply_current_schema(entity)?))
    }

    /// The field that holds `key` if the key is a name. `None` if it is an id.
    fn name_field_for(&self, key: &str) -> Option<&'static str> {
        if is_id(key) {
            None
        } else {
            name_field(self.kind)
        }
    }

    fn missing_entity_error(&self, key: &str) -> ApiError {
        ApiError::missing(self.name_field_for(key), key)
    }

    /// `PUT`: replaces the entity with this key, or creates it.
    fn upsert(&self, key: &str) -> Answer {
        let mut fields = self.decode_body()?;
        let entity = self.commit(|data| {
            // The lookup ignores the path's parent, because the entity may move from another one.
            let stored = data.find(self.kind, key);
            match self.name_field_for(key) {
                Some(name) => fields.value[name] = json!(key),
                None => fields.value["id"] = json!(key),
            }
            let exists = stored.is_some();
            if let Some(stored) = stored {
                fields.value["id"] = stored["id"].clone();
            }

            let input = EntityInput {
                value: &fields.value,
                is_text: fields.is_text,
                by_name: !is_id(key),
            };
            let entity = self
                .node
                .engine
                .upsert(self.kind, &input)
                .map_err(to_api_error)?;
            self.ensure_writable("create or update", Some(key))?;

            // A new name must not come with the id of another entity.
            if input.by_name && !exists && data.has(self.kind, &entity["id"]) {
                return Err(ApiError::duplicate_key(
                    name_field(self.kind).unwrap_or("id"),
                    key,
                ));
            }
            data.put(self.kind, entity)
        })?;
        Ok((200, self.apply_current_schema(entity)?))
    }

    fn delete(&self, key: &str) -> Answer {
        let snapshot = read(self.node)?;
        let Some(stored) = self.find_in_scope(&snapshot, key) else {
            // Deleting a missing entity succeeds, except below a parent.
            return if self.parent.is_some() {
                Err(ApiError::not_found())
            } else {
                Ok((204, Value::Null))
            };
        };
        self.ensure_writable("remove", Some(key))?;
        let id = stored["id"].as_str().unwrap_or_default();
        self.commit(|data| data.delete(self.kind, id))?;
        Ok((204, Value::Null))
    }

    /// Writes to the datastore and notifies the node's workers.
    fn commit<T>(
        &self,
        change: impl FnOnce(&mut Data) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let result = self.node.store().write(change)?;
        self.node.shared.notify_config_change();
        Ok(result)
    }
}

fn is_id(key: &str) -> bool {
    uuid::Uuid::parse_str(key).is_ok()
}

/// Converts a schema's refusal into the Admin API's error. Logs it if Lua code threw.
pub fn to_api_error(refusal: Refusal) -> ApiError {
    match refusal {
        Refusal::Fields(fields) => ApiError::schema_violation(fields),
        Refusal::Unresolved(fields) => ApiError::unresolved(fields),
        Refusal::Thrown(error) => {
            crate::kong::log::write(
                "error",
                &format!(
                    "*2 [lua] api_helpers.lua:526: handle_error(): {error}, client: 127.0.0.1, \
                     server: kong_admin"
                ),
            );
            ApiError::unexpected()
        }
    }
}
