//! One page of a collection. Its rows stay text until they are read: as a tree, a page takes
//! several megabytes.

use kctl_protocol::spec::Failure;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::bad_response;

#[derive(Deserialize)]
pub(super) struct Page<'a> {
    #[serde(borrow)]
    data: Option<&'a RawValue>,
    /// The value of the parameter `offset` for the next page.
    #[serde(default)]
    pub offset: Value,
    /// The URL of the next page; null on the last one.
    #[serde(default)]
    pub next: Value,
}

impl Page<'_> {
    /// Parses one row at a time. A row that is nested too deeply comes out as null.
    pub fn rows(&self, path: &str) -> Result<impl Iterator<Item = Value>, Failure> {
        let text = self.data.map(RawValue::get).unwrap_or_default();
        let rows: Vec<&RawValue> = match serde_json::from_str(text) {
            Ok(rows) => rows,
            // A Kong with LuaRocks' cjson in place of OpenResty's writes an empty list as `{}`.
            Err(_)
                if serde_json::from_str::<Map<_, _>>(text)
                    .is_ok_and(|fields| fields.is_empty()) =>
            {
                Vec::new()
            }
            Err(_) => return Err(bad_response(&format!("a page of {path} has no data"))),
        };
        Ok(rows
            .into_iter()
            .map(|row| serde_json::from_str(row.get()).unwrap_or_default()))
    }
}
