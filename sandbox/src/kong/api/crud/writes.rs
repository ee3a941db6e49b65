//! Creates, changes and deletes entities for the Admin API of the simulated Kong.
//!
//! A [`Target`] is a request to one collection, perhaps below a parent: `/services/a/plugins`. A
//! `key` is the id or the name by which a path selects one entity. Kong's errors depend on the form
//! of the path, and the handlers copy the differences.
//!
//! The Lua engine validates an entity and adds its defaults. [`Target::commit`] then stores it.

use serde_json::{Value, json};

use super::{Target, to_api_error};
use crate::kong::api::{Answer, body};
use crate::kong::db::{ApiError, Data, name_field};
use crate::kong::lua::EntityInput;

impl Target<'_> {
    /// Decodes the body, and adds the reference to the parent of the path.
    fn decode_body(&self) -> Result<body::DecodedBody, ApiError> {
        let mut decoded = body::decode(self.request)?;
        if let Some(parent) = &self.parent {
            decoded.value[parent.field] = json!({"id": parent.id});
        }
        Ok(decoded)
    }

    /// Refuses the write on a node without a database. Handlers call it late, because Kong reports
    /// an invalid entity first. `key` is that of the path, if it names an entity.
    fn ensure_writable(&self, verb: &str, key: Option<&str>) -> Result<(), ApiError> {
        if self.worker.store().is_database() {
            return Ok(());
        }
        let name_field = key.and_then(|key| self.name_field_for(key));
        Err(ApiError::no_database(verb, self.kind, name_field))
    }

    pub(super) fn create(&self) -> Answer {
        let body::DecodedBody { value, is_form } = self.decode_body()?;
        let input = EntityInput {
            value: &value,
            is_form,
            by_name: false,
        };
        let entity = self
            .worker
            .engine
            .validate_insert(self.kind, &input)
            .map_err(to_api_error)?;
        self.ensure_writable("create", None)?;
        let entity = self.commit(|data| data.create(self.kind, entity))?;
        Ok((201, self.apply_current_schema(entity)?))
    }

    /// `PATCH`: merges the body into an existing entity.
    pub(super) fn update(&self, key: &str) -> Answer {
        let patch = self.decode_body()?;
        let entity = self.commit(|data| {
            let Some(stored) = self.find_under_parent(data, key) else {
                return Err(self.missing_patch_target_error(key, &patch.value));
            };

            let input = EntityInput {
                value: &patch.value,
                is_form: patch.is_form,
                by_name: !is_id(key),
            };
            let mut merged = self
                .worker
                .engine
                .validate_update(self.kind, stored, &input)
                .map_err(to_api_error)?;
            self.ensure_writable("update", Some(key))?;

            // A patch cannot change the id. If the path has a name, Kong ignores an id in the body.
            // If the path has an id, a different one in the body gives a 404.
            if input.by_name {
                merged["id"] = stored["id"].clone();
            } else if merged["id"] != stored["id"] {
                return Err(self.missing_entity_error(key));
            }
            data.put(self.kind, merged)
        })?;
        Ok((200, self.apply_current_schema(entity)?))
    }

    /// Chooses between Kong's two kinds of 404 for a `PATCH`. In two cases, Kong looks the entity
    /// up before the update, and answers a plain "Not found". Otherwise the update itself fails,
    /// with an error that names the key.
    fn missing_patch_target_error(&self, key: &str, patch: &Value) -> ApiError {
        let is_below_parent = self.parent.is_some();
        // The name of a plugin selects its schema.
        let lacks_plugin_name = self.kind == "plugins" && patch["name"].is_null();
        if is_below_parent || lacks_plugin_name {
            ApiError::not_found()
        } else {
            self.missing_entity_error(key)
        }
    }

    /// The field that holds `key`, such as `username`. `None` if the key is an id, or if entities
    /// of this kind have no names.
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
    pub(super) fn upsert(&self, key: &str) -> Answer {
        let mut fields = self.decode_body()?;
        let entity = self.commit(|data| {
            // The lookup ignores the path's parent, because the entity may move from another one.
            let stored = data.find(self.kind, key);
            let is_new_name = stored.is_none() && !is_id(key);

            // The path's key overrides the body, and an existing entity keeps its id.
            let key_field = self.name_field_for(key).unwrap_or("id");
            fields.value[key_field] = json!(key);
            if let Some(stored) = stored {
                fields.value["id"] = stored["id"].clone();
            }

            let input = EntityInput {
                value: &fields.value,
                is_form: fields.is_form,
                by_name: !is_id(key),
            };
            let entity = self
                .worker
                .engine
                .validate_upsert(self.kind, &input)
                .map_err(to_api_error)?;
            self.ensure_writable("create or update", Some(key))?;

            // The body may have the id of another entity, which `put` would overwrite.
            if is_new_name && data.has(self.kind, &entity["id"]) {
                return Err(ApiError::duplicate_key(key_field, key));
            }
            data.put(self.kind, entity)
        })?;
        Ok((200, self.apply_current_schema(entity)?))
    }

    pub(super) fn delete(&self, key: &str) -> Answer {
        let snapshot = self.worker.store().read()?;
        let Some(stored) = self.find_under_parent(&snapshot, key) else {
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
        let result = self.worker.store().write(change)?;
        self.worker.shared.notify_config_change();
        Ok(result)
    }
}

fn is_id(key: &str) -> bool {
    uuid::Uuid::parse_str(key).is_ok()
}
