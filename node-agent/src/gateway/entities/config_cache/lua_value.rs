//! Decodes what LuaJIT's `string.buffer.encode` writes, as far as JSON can hold it.

use serde_json::{Map, Value};

/// LuaJIT's own limit.
const MAX_DEPTH: usize = 100;
/// A string's tag is this plus its length.
const STRING: u32 = 0x20;

pub fn decode(bytes: &[u8]) -> Option<Value> {
    let mut reader = Reader(bytes);
    reader.value(0).filter(|_| reader.0.is_empty())
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn value(&mut self, depth: usize) -> Option<Value> {
        Some(match self.count()? {
            // `nil` and `ngx.null`.
            0 | 3 => Value::Null,
            tag @ (1 | 2) => (tag == 2).into(),
            6 => i32::from_le_bytes(self.bytes()?).into(),
            7 => number(f64::from_le_bytes(self.bytes()?)),
            tag @ 8..=13 if depth < MAX_DEPTH => self.table(tag, depth + 1)?,
            tag => String::from_utf8_lossy(self.0.split_off(..tag.checked_sub(STRING)? as usize)?)
                .into(),
        })
    }

    /// The bits of `tag` tell whether there is a hash part (1), and an array part that begins at index 0 (2) or 1 (4).
    fn table(&mut self, tag: u32, depth: usize) -> Option<Value> {
        let slots = if tag & 6 == 0 { 0 } else { self.count()? };
        let pairs = if tag & 1 == 0 { 0 } else { self.count()? };
        let items: Vec<Value> = (u32::from(tag & 4 != 0)..slots)
            .map(|_| self.value(depth))
            .collect::<Option<_>>()?;
        let pairs: Vec<(Value, Value)> = (0..pairs)
            .map(|_| Some((self.value(depth)?, self.value(depth)?)))
            .collect::<Option<_>>()?;

        // LuaJIT may keep items of a list in the hash part.
        if pairs.iter().all(|(key, _)| key.is_u64()) && !(items.is_empty() && pairs.is_empty()) {
            let mut later = pairs;
            later.sort_by_key(|(index, _)| index.as_u64());
            return Some(
                items
                    .into_iter()
                    .chain(later.into_iter().map(|(_, item)| item))
                    .collect(),
            );
        }
        let name = |key: Value| key.as_str().map_or_else(|| key.to_string(), str::to_owned);
        Some(
            pairs
                .into_iter()
                .map(|(key, value)| (name(key), value))
                .collect::<Map<_, _>>()
                .into(),
        )
    }

    /// A number in one, two or five bytes.
    fn count(&mut self) -> Option<u32> {
        Some(match self.bytes()? {
            [0xff] => u32::from_le_bytes(self.bytes()?),
            [high @ 0xe0..=0xfe] => {
                u32::from(u16::from_be_bytes([high & 0x1f, self.bytes::<1>()?[0]])) + 0xe0
            }
            [small] => small.into(),
        })
    }

    fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }
}

/// Lua has only floats, and prints a whole one without a fraction.
fn number(float: f64) -> Value {
    float
        .to_string()
        .parse::<i64>()
        .map_or_else(|_| float.into(), Value::from)
}
