//! A Kong in memory, for tests: it stores plugin entities as Kong 3.9.1 does, with its unique
//! constraints. It works on the schema's JSON and shares no code with the product.

mod entries;

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

pub(crate) use entries::{entries, objects};

const SCOPE: [&str; 4] = ["service", "route", "consumer", "consumer_group"];

#[derive(Clone, Debug, Default)]
pub(crate) struct Kong {
    pub schemas: BTreeMap<String, Value>,
    pub plugins: BTreeMap<String, Map<String, Value>>,
    /// How many values were generated for `auto` fields, which makes each unique.
    generated_count: usize,
}

impl Kong {
    pub fn new() -> Self {
        let schemas: BTreeMap<String, Value> =
            serde_json::from_str(include_str!("../testdata/schemas.json")).unwrap();
        Self {
            schemas,
            ..Self::default()
        }
    }

    /// `PUT /plugins/ID`, with Kong's reasons to reject it.
    pub fn put(&mut self, id: &str, body: &Value) -> Result<(), String> {
        let body = body.as_object().unwrap();
        let name = body["name"].as_str().unwrap().to_owned();
        let schema = &self.schemas[&name];
        let get = |key: &str, default: Value| body.get(key).cloned().unwrap_or(default);
        let config_schema = schema_field(schema, "config").unwrap().clone();

        let mut row = Map::new();
        row.insert("id".to_owned(), json!(id));
        row.insert("name".to_owned(), json!(name));
        for key in SCOPE
            .into_iter()
            .chain(["instance_name", "tags", "ordering"])
        {
            row.insert(key.to_owned(), get(key, Value::Null));
        }
        row.insert("enabled".to_owned(), get("enabled", json!(true)));
        row.insert(
            "protocols".to_owned(),
            get(
                "protocols",
                schema_field(schema, "protocols").unwrap()["default"].clone(),
            ),
        );
        let given = get("config", json!({}));
        row.insert(
            "config".to_owned(),
            self.store_record(&config_schema, given.as_object().unwrap())?,
        );

        self.check_unique(id, &row)?;
        self.plugins.insert(id.to_owned(), row);
        Ok(())
    }

    /// Kong allows each plugin and scope, and each instance name, only once.
    fn check_unique(&self, id: &str, row: &Map<String, Value>) -> Result<(), String> {
        for other in self.plugins.values().filter(|other| other["id"] != id) {
            if other["name"] == row["name"] && SCOPE.iter().all(|part| other[*part] == row[*part]) {
                return Err(format!("409: the scope of {id} belongs to {}", other["id"]));
            }
            if !row["instance_name"].is_null() && other["instance_name"] == row["instance_name"] {
                return Err(format!(
                    "409: {} belongs to {}",
                    row["instance_name"], other["id"]
                ));
            }
        }
        Ok(())
    }

    pub fn delete(&mut self, id: &str) {
        self.plugins.remove(id);
    }

    /// `GET /plugins`.
    pub fn rows(&self) -> Vec<Value> {
        let rows = self.plugins.values().map(|row| {
            let mut row = row.clone();
            let schema = &self.schemas[row["name"].as_str().unwrap()];
            let config_schema = schema_field(schema, "config").unwrap();
            row["config"] = add_old_names(config_schema, row["config"].as_object().unwrap());
            row.insert("created_at".to_owned(), json!(1_795_221_076));
            Value::Object(row)
        });
        rows.collect()
    }

    /// Validates a record and fills in its defaults. Returns what Kong stores.
    fn store_record(
        &mut self,
        schema: &Value,
        given: &Map<String, Value>,
    ) -> Result<Value, String> {
        let mut data = given.clone();
        move_old_names(schema, &mut data)?;

        let mut stored = Map::new();
        for (name, field) in named_fields(schema, "fields") {
            let value = match data.shift_remove(name) {
                None => self.fill_omitted_field(field),
                Some(value) => value,
            };
            if value.is_null() && field["required"] == true {
                return Err(format!("400: {name} is required"));
            }
            // Kong rejects an empty string unless the schema says `len_min = 0`.
            if value == "" && field["len_min"] != 0 {
                return Err(format!("400: {name} is too short"));
            }
            stored.insert(name.to_owned(), self.store_value(field, value)?);
        }

        if let Some(name) = data.keys().next() {
            return Err(format!("400: {name} is unknown"));
        }
        Ok(Value::Object(stored))
    }

    fn fill_omitted_field(&mut self, field: &Value) -> Value {
        if field["auto"] == true {
            self.generated_count += 1;
            json!(format!("generated-{}", self.generated_count))
        } else if !field["default"].is_null() {
            field["default"].clone()
        } else if field["type"] == "record" && field["required"] == true {
            json!({})
        } else {
            Value::Null
        }
    }

    fn store_value(&mut self, field: &Value, value: Value) -> Result<Value, String> {
        match (field["type"].as_str().unwrap(), value) {
            ("record", Value::Object(value)) => self.store_record(field, &value),
            ("array", Value::Array(list)) => list
                .into_iter()
                .map(|value| self.store_value(&field["elements"], value))
                .collect(),
            // A set has no duplicates and no order. Reversing it exposes code that relies on one.
            ("set", Value::Array(list)) => {
                let mut set = Vec::new();
                for value in list.into_iter().rev() {
                    if !set.contains(&value) {
                        set.push(value);
                    }
                }
                Ok(Value::Array(set))
            }
            ("map", Value::Object(map)) => {
                let pairs = map
                    .into_iter()
                    .map(|(key, value)| Ok((key, self.store_value(&field["values"], value)?)));
                pairs
                    .collect::<Result<Map<_, _>, String>>()
                    .map(Value::Object)
            }
            // Lua has one type for numbers, so Kong returns `5.0` as `5`.
            ("integer" | "number", Value::Number(number))
                if number.as_f64().unwrap().fract() == 0.0 =>
            {
                Ok(json!(number.as_f64().unwrap() as i64))
            }
            (_, value) => Ok(value),
        }
    }
}

/// Moves values from deprecated names to current ones. In the test schemas, every new path has two
/// parts, such as `redis.host`.
fn move_old_names(schema: &Value, data: &mut Map<String, Value>) -> Result<(), String> {
    for (name, alias) in named_fields(schema, "shorthand_fields") {
        let Some(value) = data.shift_remove(name) else {
            continue;
        };
        let new = replacement_path(alias);
        let current = value_at(data, &new);
        if current.is_null() {
            let inner = data.entry(&new[0]).or_insert(Value::Null);
            inner[&new[1]] = value;
        } else if !value.is_null() && current != value {
            return Err(format!("400: {name} and {new:?} differ"));
        }
    }
    Ok(())
}

/// What Kong returns for a record: also the old names, with the values of the new ones.
fn add_old_names(schema: &Value, stored: &Map<String, Value>) -> Value {
    let mut response = stored.clone();
    for (name, field) in named_fields(schema, "fields") {
        if field["type"] == "record"
            && let Some(Value::Object(inner)) = stored.get(name)
        {
            response[name] = add_old_names(field, inner);
        }
    }
    for (name, alias) in named_fields(schema, "shorthand_fields") {
        response.insert(name.to_owned(), value_at(stored, &replacement_path(alias)));
    }
    Value::Object(response)
}

/// Null if the record has nothing at `path`.
fn value_at(record: &Map<String, Value>, path: &[String]) -> Value {
    let root = Value::Object(record.clone());
    path.iter().fold(&root, |value, part| &value[part]).clone()
}

/// The path of the field that replaced a deprecated name.
fn replacement_path(alias: &Value) -> Vec<String> {
    serde_json::from_value(alias["deprecation"]["replaced_with"][0]["path"].clone()).unwrap()
}

fn schema_field<'a>(schema: &'a Value, name: &str) -> Option<&'a Value> {
    schema["fields"]
        .as_array()
        .unwrap()
        .iter()
        .find_map(|field| field.get(name))
}

/// The names and definitions in a schema's list, which Kong writes as `[{name: definition}, …]`.
fn named_fields<'a>(
    schema: &'a Value,
    list_key: &str,
) -> impl Iterator<Item = (&'a str, &'a Value)> + use<'a> {
    let list = schema
        .get(list_key)
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    list.flat_map(|field| field.as_object().unwrap())
        .map(|(name, field)| (name.as_str(), field))
}
