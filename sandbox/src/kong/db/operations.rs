//! Finds, lists, writes and deletes entities in the datastore. Enforces the unique and foreign keys
//! of Kong's database, with Kong's errors. A `kind` is a table, such as `services`.

use serde_json::{Map, Value, json};

use super::{ApiError, Data, lua_text};
use crate::kong::{encoding, version};

/// Limits a list to the entities of one parent: `("service", id)`.
pub type ParentFilter<'a> = Option<(&'a str, &'a str)>;

/// The query of a list request.
#[derive(Debug, Default)]
pub struct PageQuery {
    /// `size`, as written.
    pub size: Option<String>,
    /// `offset`, as written.
    pub offset: Option<String>,
    /// `tags`, as written: `a,b` asks for both, `a/b` for one of them.
    pub tags: Option<String>,
    /// Whether the node has no database. Kong's offsets are then keys of its LMDB.
    pub is_dbless: bool,
}

/// One page of a list.
#[derive(Debug)]
pub struct Page {
    /// The entities.
    pub data: Vec<Value>,
    /// Where the next page starts, if there is one.
    pub offset: Option<String>,
}

impl Page {
    /// Renders the Admin API's answer. Its link to the next page has `path`, and repeats the
    /// parameters of `query` if that is given.
    pub fn answer(self, path: &str, query: Option<&PageQuery>) -> Value {
        let mut answer = json!({"data": self.data, "next": null});
        if let Some(offset) = self.offset {
            let mut next = format!("{path}?offset={offset}");
            if let Some(query) = query {
                if let Some(tags) = &query.tags {
                    next.push_str(&format!("&tags={}", escape(tags)));
                }
                if let Some(size) = &query.size {
                    next.push_str(&format!("&size={size}"));
                }
            }
            answer["next"] = json!(next);
            answer["offset"] = json!(offset);
        }
        answer
    }
}

/// A value for a query, as nginx escapes it.
fn escape(text: &str) -> String {
    let mut out = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~!'()*".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

/// The id of the only workspace of a node without a database.
const WORKSPACE: &str = "0dc6f45b-8f8d-40d2-a504-473544ee190b";

const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: f64 = 1000.0;
const MAX_FILTER_TAGS: usize = 5;

impl Data {
    /// One entity by id or by its own name field.
    pub fn find(&self, kind: &str, key: &str) -> Option<&Value> {
        let table = self.entities.get(kind)?;
        if let Some(entity) = table.get(key) {
            return Some(entity);
        }
        let field = name_field(kind)?;
        table
            .values()
            .find(|entity| entity[field].as_str() == Some(key))
    }

    /// A page of entities in id order.
    pub fn page(
        &self,
        kind: &str,
        parent: ParentFilter<'_>,
        query: &PageQuery,
    ) -> Result<Page, ApiError> {
        let size = match &query.size {
            None => DEFAULT_PAGE_SIZE,
            Some(text) => parse_page_size(text)?,
        };
        let tags = query.tags.as_deref().map(TagFilter::parse).transpose()?;
        let after = query
            .offset
            .as_deref()
            .map(|text| decode_offset(text, query.is_dbless))
            .transpose()?;

        // One entity more than requested shows whether another page follows.
        let mut data: Vec<Value> = self
            .all(kind)
            .filter(|entity| parent.is_none_or(|(field, id)| entity[field]["id"] == id))
            .filter(|entity| tags.as_ref().is_none_or(|tags| tags.matches(entity)))
            .filter(|entity| after.as_deref().is_none_or(|after| id_of(entity) > after))
            .take(size + 1)
            .cloned()
            .collect();
        let has_more = data.len() > size;
        data.truncate(size);

        let last_id = data.last().map(id_of).unwrap_or_default();
        let offset = has_more.then(|| encode_offset(kind, last_id, query.is_dbless));
        Ok(Page { data, offset })
    }

    /// Adds an entity whose id is new.
    pub fn create(&mut self, kind: &str, entity: Value) -> Result<Value, ApiError> {
        if self.has(kind, &entity["id"]) {
            return Err(ApiError::duplicate_key("id", id_of(&entity)));
        }
        self.put(kind, entity)
    }

    /// Whether an entity has this id.
    pub fn has(&self, kind: &str, id: &Value) -> bool {
        let Some(table) = self.entities.get(kind) else {
            return false;
        };
        id.as_str().is_some_and(|id| table.contains_key(id))
    }

    /// Inserts or replaces an entity, after checking its unique and foreign keys.
    pub fn put(&mut self, kind: &str, mut entity: Value) -> Result<Value, ApiError> {
        encoding::round_numbers(&mut entity, encoding::LUA_DIGITS);
        // Postgres allows no null `config`, and Kong misreports that as a duplicate primary key.
        if kind == "plugins" && entity["config"].is_null() {
            return Err(ApiError::duplicate_key("id", id_of(&entity)));
        }
        self.check_unique(kind, &entity)?;
        for field in ["route", "service", "consumer"] {
            self.check_reference(&entity, field)?;
        }
        let id = id_of(&entity).to_owned();
        self.entities
            .entry(kind.to_owned())
            .or_default()
            .insert(id, entity.clone());
        Ok(entity)
    }

    /// Deletes an entity and those that depend on it. Fails for a service that has routes.
    pub fn delete(&mut self, kind: &str, id: &str) -> Result<(), ApiError> {
        let field = reference_field(kind);
        let is_dependent = |entity: &Value| entity[field]["id"].as_str() == Some(id);
        if kind == "services" && self.all("routes").any(is_dependent) {
            let message =
                "an existing 'routes' entity references this 'services' entity".to_owned();
            let error = ApiError::foreign_key_violation(message);
            return Err(error.with_fields(json!({"@referenced_by": "routes"})));
        }
        for dependent in ["plugins", "keyauth_credentials"] {
            if let Some(table) = self.entities.get_mut(dependent) {
                table.retain(|_, entity| !is_dependent(entity));
            }
        }
        if let Some(table) = self.entities.get_mut(kind) {
            table.remove(id);
        }
        Ok(())
    }

    fn check_reference(&self, entity: &Value, field: &str) -> Result<(), ApiError> {
        let kind = format!("{field}s");
        let Some(reference) = entity.get(field).filter(|reference| !reference.is_null()) else {
            return Ok(());
        };
        if self.has(&kind, &reference["id"]) {
            return Ok(());
        }
        let text = lua_text::one_line(reference);
        let message =
            format!("the foreign key '{text}' does not reference an existing '{kind}' entity.");
        let error = ApiError::foreign_key_violation(message);
        Err(error.with_fields(json!({field: reference})))
    }

    fn check_unique(&self, kind: &str, entity: &Value) -> Result<(), ApiError> {
        // Each unique key consists of one or more fields.
        let keys: &[&[&str]] = match kind {
            "plugins" => &[
                &["consumer", "name", "route", "service"],
                &["instance_name"],
            ],
            "services" | "routes" => &[&["name"]],
            "consumers" => &[&["username"], &["custom_id"]],
            // The only other kind is `keyauth_credentials`.
            _ => &[&["key"]],
        };
        for key in keys {
            // Any number of entities may leave a single unique field unset. In the key of a plugin,
            // nulls do count as equal: two global plugins of one name are duplicates.
            if key.len() == 1 && entity[key[0]].is_null() {
                continue;
            }
            let is_duplicate = |other: &Value| {
                other["id"] != entity["id"]
                    && key.iter().all(|field| other[*field] == entity[*field])
            };
            if self.all(kind).any(is_duplicate) {
                let fields: Map<String, Value> = key
                    .iter()
                    .map(|field| ((*field).to_owned(), entity[*field].clone()))
                    .collect();
                return Err(ApiError::unique_violation(Value::Object(fields)));
            }
        }
        Ok(())
    }
}

/// The field by which other entities refer to one of this kind: `service` for `services`.
pub fn reference_field(kind: &str) -> &str {
    kind.trim_end_matches('s')
}

/// The field whose value can replace an entity's id in a URL. Plugins have one since Kong 3.2.
pub fn name_field(kind: &str) -> Option<&'static str> {
    match kind {
        "services" | "routes" => Some("name"),
        "consumers" => Some("username"),
        "plugins" => version::is_at_least(3, 2, 0).then_some("instance_name"),
        "keyauth_credentials" => Some("key"),
        _ => None,
    }
}

/// A filter: `a,b` asks for both tags, `a/b` for one of them.
struct TagFilter<'a> {
    wanted: Vec<&'a str>,
    is_one_enough: bool,
}

impl<'a> TagFilter<'a> {
    fn parse(text: &'a str) -> Result<Self, ApiError> {
        if text.is_empty() {
            return Err(ApiError::invalid_tags("cannot be null"));
        }
        if text.contains(',') && text.contains('/') {
            return Err(ApiError::invalid_tags("invalid filter syntax"));
        }
        let wanted: Vec<&str> = text.split([',', '/']).collect();
        if wanted.len() > MAX_FILTER_TAGS {
            return Err(ApiError::invalid_tags("cannot query more than 5 tags"));
        }
        Ok(Self {
            wanted,
            is_one_enough: text.contains('/'),
        })
    }

    fn matches(&self, entity: &Value) -> bool {
        let has = |tag: &&str| {
            entity["tags"]
                .as_array()
                .is_some_and(|tags| tags.iter().any(|own| own == tag))
        };
        if self.is_one_enough {
            self.wanted.iter().any(has)
        } else {
            self.wanted.iter().all(has)
        }
    }
}

fn id_of(entity: &Value) -> &str {
    entity["id"].as_str().unwrap_or_default()
}

fn parse_page_size(text: &str) -> Result<usize, ApiError> {
    let size: f64 = text
        .parse()
        .map_err(|_| ApiError::invalid_size("size must be a number"))?;
    if size.fract() != 0.0 || !(1.0..=MAX_PAGE_SIZE).contains(&size) {
        return Err(ApiError::invalid_size(
            "size must be an integer between 1 and 1000",
        ));
    }
    // The checks above make the conversion exact.
    Ok(size as usize)
}

/// Encodes the position after `last_id` as Kong does, in URL-safe base64. Without a database, it is
/// the next possible key of LMDB. With one, it is the primary key as a JSON list.
fn encode_offset(kind: &str, last_id: &str, is_dbless: bool) -> String {
    let key = if is_dbless {
        format!("{kind}|{WORKSPACE}|*|{last_id}\0")
    } else {
        json!([last_id]).to_string()
    };
    encoding::base64(key.as_bytes())
        .trim_end_matches('=')
        .replace('+', "-")
        .replace('/', "_")
}

/// Returns the id that [`encode_offset`] has put into an offset.
fn decode_offset(text: &str, is_dbless: bool) -> Result<String, ApiError> {
    id_in_offset(text, is_dbless).ok_or_else(|| {
        let message = format!("'{text}' is not a valid offset: bad base64 encoding");
        ApiError::invalid_offset(message)
    })
}

fn id_in_offset(text: &str, is_dbless: bool) -> Option<String> {
    let bytes = encoding::base64_decode(text)?;
    if is_dbless {
        let key = String::from_utf8(bytes).ok()?;
        return key
            .rsplit('|')
            .next()
            .map(|id| id.trim_end_matches('\0').to_owned());
    }
    serde_json::from_slice::<Vec<String>>(&bytes)
        .ok()?
        .into_iter()
        .next()
}
