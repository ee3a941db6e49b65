//! Decodes what LuaJIT's `string.buffer.encode` writes, as far as JSON can hold it.
//!
//! Each value is a tag, followed by its content. Any other type, and any damage, gives `None`.

use serde_json::{Map, Value};

/// LuaJIT's own limit.
const MAX_DEPTH: usize = 100;

mod tag {
    pub const NIL: u32 = 0;
    pub const FALSE: u32 = 1;
    pub const TRUE: u32 = 2;
    /// `ngx.null`.
    pub const NULL: u32 = 3;
    pub const INTEGER: u32 = 6;
    pub const FLOAT: u32 = 7;
    pub const FIRST_TABLE: u32 = 8;
    pub const LAST_TABLE: u32 = 13;
    /// A string's tag is this plus its length.
    pub const STRING: u32 = 0x20;

    // The low bits of a table's tag tell which parts it has.
    pub const HAS_HASH: u32 = 1;
    pub const HAS_ARRAY_FROM_0: u32 = 2;
    pub const HAS_ARRAY_FROM_1: u32 = 4;
}

/// Decodes one value that takes all of `bytes`.
pub fn decode(bytes: &[u8]) -> Option<Value> {
    let mut reader = Reader { rest: bytes };
    let value = reader.read_value(0)?;
    reader.rest.is_empty().then_some(value)
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl Reader<'_> {
    fn read_value(&mut self, depth: usize) -> Option<Value> {
        let tag = self.read_varint()?;
        Some(match tag {
            tag::NIL | tag::NULL => Value::Null,
            tag::FALSE => false.into(),
            tag::TRUE => true.into(),
            tag::INTEGER => i32::from_le_bytes(self.read_bytes()?).into(),
            tag::FLOAT => number_to_json(f64::from_le_bytes(self.read_bytes()?)),
            tag::FIRST_TABLE..=tag::LAST_TABLE if depth < MAX_DEPTH => {
                self.read_table(tag, depth + 1)?
            }
            // A string. A lower tag is an unsupported type or too deep a table, and gives `None`.
            _ => {
                let length = tag.checked_sub(tag::STRING)? as usize;
                String::from_utf8_lossy(self.rest.split_off(..length)?).into()
            }
        })
    }

    /// Reads a table. It has the end index of its array part and the size of its hash part, and
    /// then the items and the key-value pairs. A part that the tag does not announce is left out.
    fn read_table(&mut self, tag: u32, depth: usize) -> Option<Value> {
        let has_array = tag & (tag::HAS_ARRAY_FROM_0 | tag::HAS_ARRAY_FROM_1) != 0;
        let has_hash = tag & tag::HAS_HASH != 0;
        let array_start = u32::from(tag & tag::HAS_ARRAY_FROM_1 != 0);
        let array_end = if has_array { self.read_varint()? } else { 0 };
        let pair_count = if has_hash { self.read_varint()? } else { 0 };

        let mut items = Vec::new();
        for _ in array_start..array_end {
            items.push(self.read_value(depth)?);
        }
        let mut pairs = Vec::new();
        for _ in 0..pair_count {
            pairs.push((self.read_value(depth)?, self.read_value(depth)?));
        }
        Some(table_to_json(items, pairs))
    }

    /// Reads an unsigned number. Its first byte tells its form:
    ///
    /// ```text
    /// 0x00 to 0xdf   the number itself
    /// 0xe0 to 0xfe   its low 5 bits and the next byte are the number minus 0xe0
    /// 0xff           the number is in the next four bytes
    /// ```
    fn read_varint(&mut self) -> Option<u32> {
        let [first] = self.read_bytes::<1>()?;
        Some(match first {
            0x00..=0xdf => u32::from(first),
            0xe0..=0xfe => {
                let [second] = self.read_bytes::<1>()?;
                u32::from(u16::from_be_bytes([first & 0x1f, second])) + 0xe0
            }
            0xff => u32::from_le_bytes(self.read_bytes()?),
        })
    }

    fn read_bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.rest.split_off(..N)?.try_into().ok()
    }
}

/// Makes an array of a table with only numeric keys, and an object of any other or an empty one.
/// An object gets only the `pairs`, so a table that mixes a list with named keys loses its `items`.
fn table_to_json(mut items: Vec<Value>, mut pairs: Vec<(Value, Value)>) -> Value {
    let is_empty = items.is_empty() && pairs.is_empty();
    if !is_empty && pairs.iter().all(|(key, _)| key.is_u64()) {
        // LuaJIT may keep items of a list in the hash part.
        pairs.sort_by_key(|(index, _)| index.as_u64());
        items.extend(pairs.into_iter().map(|(_, item)| item));
        return Value::Array(items);
    }

    // Drop the keys that are tables. A key becomes JSON text, so keys within keys would be escaped
    // again at each level, and grow exponentially.
    pairs.retain(|(key, _)| !key.is_object() && !key.is_array());
    let mut object = Map::new();
    for (key, value) in pairs {
        let name = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
        object.insert(name, value);
    }
    Value::Object(object)
}

/// Lua has only floats, and prints a whole one without a fraction.
fn number_to_json(float: f64) -> Value {
    float
        .to_string()
        .parse::<i64>()
        .map_or_else(|_| float.into(), Value::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_as_a_key_is_left_out() {
        let table_with_one_pair = [9, 1];
        let trues = vec![2; 11];
        let bytes = [table_with_one_pair.repeat(10), trues].concat();
        assert_eq!(decode(&bytes), Some(Value::Object(Map::new())));
    }
}
