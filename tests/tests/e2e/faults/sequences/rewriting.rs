//! The plugin of the [shared](super::model::shared) configuration, whose schema makes Kong store
//! other values than it was sent. [`Values`] says what a writer sends, and what Kong then has.

use std::path::Path;

use kctl_tests::plugins;
use serde_json::{Map, Value, json};

use super::model::shared::PLUGIN;
use super::script::Store;

/// The fields that Kong fills in if no writer sets them.
const GENERATED_FIELDS: [&str; 2] = ["token", "secret"];
/// The fields for which a plan may show the input or a mask, each with the name that writers use.
pub const REWRITTEN_FIELDS: [(&str, &str); 5] = [
    ("pin", "pin"),
    ("limits", "limits"),
    ("timeout_ms", "timeout"),
    ("token", "token"),
    ("secret", "secret"),
];
/// Tells a value that a writer has set from a generated one.
const SET_PREFIX: &str = "set-";

const HANDLER: &str = "return { PRIORITY = 1900, VERSION = '1.0.0' }\n";
const SCHEMA: &str = "local function hash(pin)
  local sum = 0
  for index = 1, #pin do sum = (sum * 31 + pin:byte(index)) % 1000003 end
  return { config = { pin = 'hash-' .. sum } }
end
local function sort(entity)
  if type(entity.config.limits) == 'table' then table.sort(entity.config.limits) end
  return true
end
local texts = { type = 'array', elements = { type = 'string' } }
return {
  name = 'NAME',
  fields = { { config = { type = 'record', fields = {
    { max_age = { type = 'number' } }, { headers = texts }, { exposed_headers = texts },
    { pin = { type = 'string' } },
    { limits = { type = 'array', elements = { type = 'number' } } },
    { timeout_ms = { type = 'number', default = 1 } },
    { token = { type = 'string', auto = true } },
    { secret = { type = 'string', encrypted = true, default = ngx.md5(tostring({}) .. ngx.now()) } },
  }, shorthand_fields = { { timeout = { type = 'number',
    func = function(seconds) return { timeout_ms = seconds * 1000 } end,
    deprecation = { message = 'NAME: config.timeout is deprecated, please use config.timeout_ms instead',
      removal_in_version = '4.0' },
  } } } } } },
  entity_checks = { { custom_entity_check = { field_sources = { 'config' }, fn = sort } } },
  transformations = { { input = { 'config.pin' }, on_write = hash } },
}
";

/// Writes the plugin below `root`, and returns the `lua_package_path` with which Kong finds it.
pub fn write_plugin(root: &Path) -> String {
    let directory = plugins::write(root, PLUGIN, PLUGIN, Some(HANDLER), Some(SCHEMA));
    format!("{}/?.lua;;", directory.display())
}

/// One write of the [`REWRITTEN_FIELDS`]. Its values derive from its number.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Values {
    /// It leaves the [`GENERATED_FIELDS`] to Kong.
    WithoutSecrets(u32),
    WithSecrets(u32),
}

impl Values {
    fn number(self) -> u32 {
        let (Self::WithoutSecrets(number) | Self::WithSecrets(number)) = self;
        number
    }

    /// The fields as a writer sends them.
    pub fn inputs(self) -> Map<String, Value> {
        let number = self.number();
        let mut inputs = Map::new();
        inputs.insert("pin".to_owned(), json!(format!("pin-{number}")));
        inputs.insert("limits".to_owned(), json!([number, 1]));
        inputs.insert("timeout".to_owned(), json!(number));
        if let Self::WithSecrets(_) = self {
            for field in GENERATED_FIELDS {
                inputs.insert(
                    field.to_owned(),
                    json!(format!("{SET_PREFIX}{field}-{number}")),
                );
            }
        }
        inputs
    }

    /// The fields as the Admin API shows them, without generated values.
    pub fn stored(self, store: Store) -> Map<String, Value> {
        let number = self.number();
        let mut fields = self.inputs();
        fields["pin"] = json!(hash(&format!("pin-{number}")));
        // Without a database, Kong checks only a copy of the entity.
        if store.has_database() {
            fields["limits"] = json!([1, number]);
        }
        fields.remove("timeout");
        fields.insert("timeout_ms".to_owned(), json!(number * 1000));
        fields
    }
}

/// Whether Kong has made up this value of the field.
pub fn is_generated(field: &str, value: &Value) -> bool {
    let is_set = value
        .as_str()
        .is_some_and(|text| text.starts_with(SET_PREFIX));
    GENERATED_FIELDS.contains(&field) && !is_set
}

fn hash(pin: &str) -> String {
    let sum = pin
        .bytes()
        .fold(0, |sum, byte| (sum * 31 + u32::from(byte)) % 1_000_003);
    format!("hash-{sum}")
}
