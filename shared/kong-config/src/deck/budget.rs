//! Limits the memory that reading files can take. Without a limit, a few lines of YAML anchors
//! could expand to billions of values.

use serde_json::Value;

use super::problem::{FatalError, fail};

/// Keys and values of all files together: about half a gigabyte in memory. Gateways with 100,000
/// routes have fewer.
const MAX_VALUES: usize = 5_000_000;

/// The limit on values that anchors, merge keys and shared configurations copy. It is enough for
/// 100,000 plugins that share ten values each.
const MAX_COPIES: usize = 1_000_000;

/// Text of this length takes as much memory as a value.
const BYTES_PER_VALUE: usize = 64;

/// Converts bytes of copied text to the number of values that they count as.
pub(crate) fn weight(bytes: usize) -> usize {
    bytes / BYTES_PER_VALUE
}

/// What a copy of a value costs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    /// The number of values in it; long text counts as several.
    pub values: usize,
    /// How deeply they are nested.
    pub depth: usize,
}

impl Size {
    /// A value without text and children.
    pub const EMPTY: Self = Self {
        values: 1,
        depth: 1,
    };

    pub fn of_text(text: &str) -> Self {
        Self {
            values: 1 + weight(text.len()),
            depth: 1,
        }
    }

    pub fn of_json(value: &Value) -> Self {
        match value {
            Value::Array(list) => list.iter().fold(Self::EMPTY, |total, element| {
                total.with_child("", Self::of_json(element))
            }),
            Value::Object(map) => map.iter().fold(Self::EMPTY, |total, (key, value)| {
                total.with_child(key, Self::of_json(value))
            }),
            Value::String(text) => Self::of_text(text),
            _ => Self::EMPTY,
        }
    }

    /// The size of this map or list with one more `child`. For a list, pass an empty `key`.
    #[must_use]
    pub fn with_child(self, key: &str, child: Self) -> Self {
        Self {
            values: self.values + weight(key.len()) + child.values,
            depth: self.depth.max(child.depth + 1),
        }
    }
}

/// How many values may still be read and copied.
#[derive(Debug)]
pub(crate) struct Budget {
    values: usize,
    copies: usize,
}

impl Budget {
    pub fn new() -> Self {
        Self {
            values: MAX_VALUES,
            copies: MAX_COPIES,
        }
    }

    pub fn charge_value(&mut self) -> Result<(), FatalError> {
        if self.values == 0 {
            return fail(
                "the files have more than 5 million values",
                "read only the files with plugins",
            );
        }
        self.values -= 1;
        Ok(())
    }

    pub fn charge_copies(&mut self, values: usize) -> Result<(), FatalError> {
        if values > self.copies {
            // Use up the budget, so that later, smaller copies fail too.
            self.copies = 0;
            let message = "anchors and shared configurations make more than a million copies of \
                values, or 64 MB of text";
            return fail(message, "share smaller parts, or split the files");
        }
        self.copies -= values;
        Ok(())
    }
}
