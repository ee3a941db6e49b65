//! Services, routes, consumers, plugins: `/KIND`, `/KIND/{key}`, and both below a parent.

use std::rc::Rc;

use http::Method;
use serde_json::{Value, json};

use super::{Answer, body};
use crate::kong::db::{ApiError, Data, PageQuery, Scope, name_field};
use crate::kong::lua::{EntityInput, Refusal};
use crate::kong::nginx::Incoming;
use crate::kong::node::Node;

/// The collection a path segment names, with the field by which a child refers to it.
fn kind_of(segment: &str) -> Option<(&'static str, &'static str)> {
    Some(match segment {
        "services" => ("services", "service"),
        "routes" => ("routes", "route"),
        "consumers" => ("consumers", "consumer"),
        "plugins" => ("plugins", "plugin"),
        "key-auth" | "key-auths" => ("keyauth_credentials", "credential"),
        _ => return None,
    })
}

/// A request to one collection, perhaps below a parent.
struct Target<'a> {
    node: &'a Node,
    request: &'a Incoming,
    kind: &'static str,
    /// Field and id of the parent.
    parent: Option<(&'static str, String)>,
    /// Path of the collection, for `next`.
    path: String,
}

/// Serves a path; `None` when it names no collection of Kong's.
pub fn handle(node: &Rc<Node>, request: &Incoming, segments: &[&str]) -> Option<Answer> {
    let key_auth = || {
        node.engine
            .host()
            .conf
            .loaded_plugins()
            .iter()
            .any(|name| name == "key-auth")
    };
    let known = |segment: &str| {
        let found = kind_of(segment)?;
        (found.0 != "keyauth_credentials" || key_auth()).then_some(found)
    };
    let (first, field) = known(segments.first()?)?;
    let target = |kind, parent, path| Target {
        node,
        request,
        kind,
        parent,
        path,
    };
    Some(match segments {
        [_] => target(first, None, format!("/{}", segments[0])).collection(),
        [_, key] => target(first, None, String::new()).member(key),
        [_, key, field @ ("service" | "route" | "consumer")] => {
            foreign(node, request, first, key, field)
        }
        [_, key, child] | [_, key, child, _] => {
            let (kind, _) = known(child)?;
            let nests = matches!(
                (first, kind),
                ("services", "routes" | "plugins")
                    | ("routes", "plugins")
                    | ("consumers", "plugins" | "keyauth_credentials")
            );
            if !nests {
                return None;
            }
            let parent = match read(node) {
                Ok(data) => data
                    .find(first, key)
                    .and_then(|parent| parent["id"].as_str())
                    .map(str::to_owned),
                Err(error) => return Some(Err(error)),
            };
            let Some(parent) = parent else {
                return Some(Err(ApiError::not_found()));
            };
            let path = format!("/{}/{key}/{child}", segments[0]);
            let target = target(kind, Some((field, parent)), path);
            match segments.get(3) {
                Some(key) => target.member(key),
                None => target.collection(),
            }
        }
        _ => return None,
    })
}

/// Which page of a list is asked for.
pub fn page_query(request: &Incoming) -> PageQuery {
    let args = body::form(request.parts.uri.query().unwrap_or_default());
    let arg = |name: &str| args[name].as_str().map(str::to_owned);
    PageQuery {
        size: arg("size"),
        offset: arg("offset"),
        tags: arg("tags"),
        is_local: false,
    }
}

fn read(node: &Node) -> Result<Rc<Data>, ApiError> {
    Ok(node.store().read()?)
}

/// `/plugins/{id}/service` and its like: the entity another one refers to.
fn foreign(node: &Node, request: &Incoming, kind: &str, key: &str, field: &str) -> Answer {
    let data = read(node)?;
    let entity = data.find(kind, key).ok_or_else(ApiError::not_found)?;
    let id = entity[field]["id"]
        .as_str()
        .ok_or_else(ApiError::not_found)?;
    let (kind, _) = kind_of(&format!("{field}s")).ok_or_else(ApiError::not_found)?;
    if request.parts.method == Method::DELETE {
        return Err(ApiError::method_not_allowed());
    }
    Target {
        node,
        request,
        kind,
        parent: None,
        path: String::new(),
    }
    .member(id)
}

impl Target<'_> {
    fn collection(&self) -> Answer {
        match self.request.parts.method {
            Method::GET | Method::HEAD => self.list(),
            Method::POST => self.create(),
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    fn member(&self, key: &str) -> Answer {
        let key = body::unescape(key);
        match self.request.parts.method {
            Method::GET | Method::HEAD => {
                let data = read(self.node)?;
                let stored = self.in_scope(&data, &key).ok_or_else(ApiError::not_found)?;
                Ok((200, self.shown(stored.clone())?))
            }
            Method::PATCH => self.update(&key),
            Method::PUT => self.upsert(&key),
            Method::DELETE => self.delete(&key),
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    /// The entity of that key, if it hangs on the parent of the path.
    fn in_scope<'d>(&self, data: &'d Data, key: &str) -> Option<&'d Value> {
        let entity = data.find(self.kind, key)?;
        let fits = self
            .parent
            .as_ref()
            .is_none_or(|(field, id)| entity[field]["id"].as_str() == Some(id));
        fits.then_some(entity)
    }

    fn as_read(&self, stored: Vec<Value>) -> Result<Vec<Value>, ApiError> {
        self.node
            .engine
            .read(self.kind, stored)
            .map_err(|error| refused(Refusal::Thrown(error.to_string())))
    }

    fn shown(&self, stored: Value) -> Result<Value, ApiError> {
        self.as_read(vec![stored])?
            .pop()
            .ok_or_else(ApiError::not_found)
    }

    fn list(&self) -> Answer {
        let query = PageQuery {
            is_local: !self.node.store().is_shared(),
            ..page_query(self.request)
        };
        let args = body::form(self.request.parts.uri.query().unwrap_or_default());
        if let Some(wanted) = args["custom_id"]
            .as_str()
            .filter(|_| self.path == "/consumers")
        {
            if wanted.is_empty() {
                return Err(ApiError::plain(400, "custom_id must be an unempty string"));
            }
            let data = read(self.node)?;
            let found: Vec<&Value> = data
                .all(self.kind)
                .filter(|row| row["custom_id"] == wanted)
                .collect();
            return Ok((200, json!({"data": found, "next": null})));
        }
        let scope: Scope<'_> = self
            .parent
            .as_ref()
            .map(|(field, id)| (*field, id.as_str()));
        let mut page = read(self.node)?.page(self.kind, scope, &query)?;
        page.data = self.as_read(page.data)?;
        Ok((
            200,
            page.answer(&self.path, self.parent.is_none().then_some(&query)),
        ))
    }

    /// The decoded body, tied to the parent of the path.
    fn fields(&self) -> Result<body::DecodedBody, ApiError> {
        let mut decoded = body::decode(self.request)?;
        if let Some((field, id)) = &self.parent {
            decoded.value[*field] = json!({"id": id});
        }
        Ok(decoded)
    }

    /// Refuses the write on a node without a database, which Kong does after it has validated the entity.
    fn writable(&self, verb: &str, key: &str) -> Result<(), ApiError> {
        if self.node.store().is_writable() {
            return Ok(());
        }
        let by = name_field(self.kind).filter(|_| !is_id(key) && !key.is_empty());
        Err(ApiError::no_database(verb, self.kind, by))
    }

    fn create(&self) -> Answer {
        let body::DecodedBody { value, textual } = self.fields()?;
        let given = EntityInput {
            value: &value,
            is_text: textual,
            by_name: false,
        };
        let entity = self
            .node
            .engine
            .insert(self.kind, &given)
            .map_err(refused)?;
        self.writable("create", "")?;
        let entity = self.commit(|data| data.create(self.kind, entity))?;
        Ok((201, self.shown(entity)?))
    }

    fn update(&self, key: &str) -> Answer {
        let patch = self.fields()?;
        let entity = self.commit(|data| {
            let Some(stored) = self.in_scope(data, key) else {
                // Kong looks for a plugin before it changes it, unless the request names the plugin.
                let looked = self.parent.is_some()
                    || self.kind == "plugins" && patch.value["name"].is_null();
                return Err(if looked {
                    ApiError::not_found()
                } else {
                    self.missing(key)
                });
            };
            let given = EntityInput {
                value: &patch.value,
                is_text: patch.textual,
                by_name: !is_id(key),
            };
            let mut merged = self
                .node
                .engine
                .update(self.kind, stored, &given)
                .map_err(refused)?;
            self.writable("update", key)?;
            if given.by_name {
                merged["id"] = stored["id"].clone();
            } else if merged["id"] != stored["id"] {
                return Err(self.missing(key));
            }
            data.put(self.kind, merged)
        })?;
        Ok((200, self.shown(entity)?))
    }

    fn missing(&self, key: &str) -> ApiError {
        ApiError::missing(name_field(self.kind).filter(|_| !is_id(key)), key)
    }

    fn upsert(&self, key: &str) -> Answer {
        let mut fields = self.fields()?;
        let entity = self.commit(|data| {
            // The entity may belong to another parent before.
            let stored = data.find(self.kind, key);
            match name_field(self.kind).filter(|_| !is_id(key)) {
                Some(name) => fields.value[name] = json!(key),
                None => fields.value["id"] = json!(key),
            }
            let exists = stored.is_some();
            if let Some(stored) = stored {
                fields.value["id"] = stored["id"].clone();
            }
            let given = EntityInput {
                value: &fields.value,
                is_text: fields.textual,
                by_name: !is_id(key),
            };
            let entity = self
                .node
                .engine
                .upsert(self.kind, &given)
                .map_err(refused)?;
            self.writable("create or update", key)?;
            if given.by_name && !exists && data.has(self.kind, &entity["id"]) {
                return Err(ApiError::duplicate_key(
                    name_field(self.kind).unwrap_or("id"),
                    key,
                ));
            }
            data.put(self.kind, entity)
        })?;
        Ok((200, self.shown(entity)?))
    }

    fn delete(&self, key: &str) -> Answer {
        let Some(id) = self
            .in_scope(&*read(self.node)?, key)
            .map(|entity| entity["id"].clone())
        else {
            // Below a parent, Kong looks for the entity first.
            return if self.parent.is_some() {
                Err(ApiError::not_found())
            } else {
                Ok((204, Value::Null))
            };
        };
        self.writable("remove", key)?;
        self.commit(|data| data.delete(self.kind, id.as_str().unwrap_or_default()))?;
        Ok((204, Value::Null))
    }

    fn commit<T>(
        &self,
        change: impl FnOnce(&mut Data) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let result = self.node.store().write(change)?;
        self.node.shared.bump_config();
        Ok(result)
    }
}

fn is_id(key: &str) -> bool {
    uuid::Uuid::parse_str(key).is_ok()
}

/// A schema's refusal as the Admin API words it.
pub fn refused(refusal: Refusal) -> ApiError {
    match refusal {
        Refusal::Fields(fields) => ApiError::schema_violation(fields),
        Refusal::Unresolved(fields) => ApiError::unresolved(fields),
        Refusal::Thrown(error) => {
            crate::kong::log::write(
                "error",
                &format!(
                    "*2 [lua] api_helpers.lua:526: handle_error(): {error}, client: 127.0.0.1, server: kong_admin"
                ),
            );
            ApiError::unexpected()
        }
    }
}
