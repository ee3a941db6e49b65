//! A Kong in memory, for tests: it stores plugin entities as Kong 3.9.1 does, with its unique constraints. It works on
//! the schema's JSON and shares no code with the product.

mod entries;

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

pub(crate) use entries::{entries, objects};

const SCOPE: [&str; 4] = ["service", "route", "consumer", "consumer_group"];

#[derive(Clone, Debug, Default)]
pub(crate) struct Kong {
    pub schemas: BTreeMap<String, Value>,
    pub plugins: BTreeMap<String, Map<String, Value>>,
    generated: usize,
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
        let field = |name: &str| {
            schema["fields"]
                .as_array()
                .unwrap()
                .iter()
                .find_map(|field| field.get(name))
        };
        let get = |name: &str, default: Value| body.get(name).cloned().unwrap_or(default);
        let config = field("config").unwrap().clone();
        let mut row = Map::new();
        row.insert("id".to_owned(), json!(id));
        row.insert("name".to_owned(), json!(name));
        for name in SCOPE
            .into_iter()
            .chain(["instance_name", "tags", "ordering"])
        {
            row.insert(name.to_owned(), get(name, Value::Null));
        }
        row.insert("enabled".to_owned(), get("enabled", json!(true)));
        row.insert(
            "protocols".to_owned(),
            get("protocols", field("protocols").unwrap()["default"].clone()),
        );
        let given = get("config", json!({}));
        row.insert(
            "config".to_owned(),
            self.insert(&config, given.as_object().unwrap())?,
        );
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
        self.plugins.insert(id.to_owned(), row);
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
            let config = schema["fields"]
                .as_array()
                .unwrap()
                .iter()
                .find_map(|field| field.get("config"));
            row["config"] = select(config.unwrap(), row["config"].as_object().unwrap());
            row.insert("created_at".to_owned(), json!(1_795_221_076));
            Value::Object(row)
        });
        rows.collect()
    }

    /// What Kong stores for a record.
    fn insert(&mut self, record: &Value, given: &Map<String, Value>) -> Result<Value, String> {
        let mut data = given.clone();
        for (name, alias) in pairs(record, "shorthand_fields") {
            let Some(value) = data.shift_remove(name) else {
                continue;
            };
            let path = &alias["deprecation"]["replaced_with"][0]["path"];
            let new = path
                .as_array()
                .unwrap()
                .iter()
                .map(|part| part.as_str().unwrap())
                .collect::<Vec<_>>();
            let present = new
                .iter()
                .try_fold(&Value::Object(data.clone()), |value, part| value.get(part))
                .cloned();
            match present {
                Some(present) if !present.is_null() && !value.is_null() && present != value => {
                    return Err(format!("400: {name} and {new:?} differ"));
                }
                Some(present) if !present.is_null() => {}
                _ => {
                    let inner = data.entry(new[0]).or_insert(json!({}));
                    if inner.is_null() {
                        *inner = json!({});
                    }
                    inner[new[1]] = value;
                }
            }
        }

        let mut stored = Map::new();
        for (name, field) in pairs(record, "fields") {
            let value = match data.shift_remove(name) {
                None if field["auto"] == true => {
                    self.generated += 1;
                    json!(format!("generated-{}", self.generated))
                }
                None if !field["default"].is_null() => field["default"].clone(),
                None if field["type"] == "record" && field["required"] == true => json!({}),
                None => Value::Null,
                Some(value) => value,
            };
            if value.is_null() && field["required"] == true {
                return Err(format!("400: {name} is required"));
            }
            if value == "" && field["len_min"] != 0 {
                return Err(format!("400: {name} is too short"));
            }
            stored.insert(name.to_owned(), self.store(field, value)?);
        }

        if let Some(name) = data.keys().next() {
            return Err(format!("400: {name} is unknown"));
        }
        Ok(Value::Object(stored))
    }

    fn store(&mut self, field: &Value, value: Value) -> Result<Value, String> {
        match (field["type"].as_str().unwrap(), value) {
            ("record", Value::Object(value)) => self.insert(field, &value),
            ("array", Value::Array(list)) => list
                .into_iter()
                .map(|value| self.store(&field["elements"], value))
                .collect(),
            // A set keeps no order.
            ("set", Value::Array(mut list)) => {
                list.reverse();
                let mut seen = Vec::new();
                list.retain(|value| {
                    !seen.contains(value) && {
                        seen.push(value.clone());
                        true
                    }
                });
                Ok(Value::Array(list))
            }
            ("map", Value::Object(map)) => {
                let pairs = map
                    .into_iter()
                    .map(|(key, value)| Ok((key, self.store(&field["values"], value)?)));
                pairs
                    .collect::<Result<Map<_, _>, String>>()
                    .map(Value::Object)
            }
            ("integer" | "number", Value::Number(number))
                if number.as_f64().unwrap().fract() == 0.0 =>
            {
                Ok(json!(number.as_f64().unwrap() as i64))
            }
            (_, value) => Ok(value),
        }
    }
}

/// What Kong returns for a record: also the old names, with the values of the new ones.
fn select(record: &Value, stored: &Map<String, Value>) -> Value {
    let mut shown = stored.clone();
    for (name, field) in pairs(record, "fields") {
        if let (Some(Value::Object(inner)), "record") =
            (stored.get(name), field["type"].as_str().unwrap())
        {
            shown[name] = select(field, inner);
        }
    }
    for (name, alias) in pairs(record, "shorthand_fields") {
        let path = alias["deprecation"]["replaced_with"][0]["path"]
            .as_array()
            .unwrap();
        let value = path
            .iter()
            .try_fold(&Value::Object(stored.clone()), |value, part| {
                value.get(part.as_str()?)
            })
            .cloned();
        shown.insert(name.to_owned(), value.unwrap_or(Value::Null));
    }
    Value::Object(shown)
}

fn pairs<'a>(
    record: &'a Value,
    name: &str,
) -> impl Iterator<Item = (&'a str, &'a Value)> + use<'a> {
    let list = record
        .get(name)
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    list.flat_map(|field| field.as_object().unwrap())
        .map(|(name, field)| (name.as_str(), field))
}
