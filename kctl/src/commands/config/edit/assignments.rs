//! Applies assignments from the command line, such as `redis.host=cache`, to a plugin's `config`.

use kctl_shared::codes::Code;
use serde_json::{Map, Value};

use crate::fail::{CliError, Outcome};

/// A plugin's `config` after the assignments of the command line.
pub struct EditedValues {
    /// What kctl sends. `FIELD=null` resets a field, so that field is left out: Kong would store a
    /// null, and fills in the default only for a missing field.
    pub values: Value,
    /// The same, but with each reset field as `null`, so that its name can be checked.
    pub(super) with_nulls: Value,
}

/// Applies each `PATH=TEXT` to the existing JSON. Fields that no assignment names are kept.
pub fn apply_assignments(
    existing_json: &str,
    assignments: &[(String, String)],
) -> Outcome<EditedValues> {
    let mut values: Value = serde_json::from_str(existing_json).unwrap_or_default();
    let mut with_nulls = values.clone();
    for (path, text) in assignments {
        let path_error = |part: &str| {
            let message = format!("{path}: {part} is not a record, so it has no fields");
            CliError::usage(Code::CONFIG_FIELD_INVALID, message, "see kctl config get")
        };
        // A text that is not JSON is a string.
        let value: Value =
            serde_json::from_str(text).unwrap_or_else(|_| Value::from(text.as_str()));
        if value.is_null() {
            remove_field(&mut values, path);
        } else {
            set_field(&mut values, path, value.clone()).map_err(path_error)?;
        }
        set_field(&mut with_nulls, path, value).map_err(path_error)?;
    }
    Ok(EditedValues { values, with_nulls })
}

pub fn remove_field(values: &mut Value, path: &str) {
    let Value::Object(fields) = values else {
        return;
    };
    match path.split_once('.') {
        None => drop(fields.shift_remove(path)),
        Some((record, rest)) => {
            if let Some(inner) = fields.get_mut(record) {
                remove_field(inner, rest);
            }
        }
    }
}

/// Sets the field at a path such as `redis.host`, and creates missing records on the way. The error
/// is the name of the field on the way that is not a record.
fn set_field<'a>(values: &mut Value, path: &'a str, new: Value) -> Result<(), &'a str> {
    let mut field = values;
    let mut field_name = "config";
    for part in path.split('.') {
        if field.is_null() {
            *field = Value::Object(Map::new());
        }
        let record = field.as_object_mut().ok_or(field_name)?;
        field = record.entry(part).or_insert(Value::Null);
        field_name = part;
    }
    *field = new;
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_path_sets_one_field_and_keeps_the_others() {
        let mut values = json!({"minute": 5, "redis": {"port": 6379}});
        set_field(&mut values, "redis.host", json!("cache")).unwrap();
        set_field(&mut values, "hour", json!(9)).unwrap();
        assert_eq!(
            values,
            json!({"minute": 5, "hour": 9, "redis": {"port": 6379, "host": "cache"}})
        );
        assert_eq!(set_field(&mut values, "minute.x", json!(1)), Err("minute"));
    }
}
