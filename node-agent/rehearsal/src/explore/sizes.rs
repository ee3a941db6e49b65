//! Builds inputs that test a plugin's size limits. Any number in its code or configuration may be
//! such a limit, so this makes bodies and values of exactly that length, and one byte longer.

use std::ops::RangeInclusive;

use super::edit::{Framing, JSON, Payload, RequestEdit};
use super::text::{Text, TextContent};

/// A smaller body has no room for JSON, and a larger one takes too much time and memory.
const BODY_BYTES: RangeInclusive<usize> = 16..=10 << 20;
/// nginx rejects longer headers.
const VALUE_BYTES: RangeInclusive<usize> = 2..=4096;
const BYTES: (usize, &str) = (1, "bytes");
/// A field's name seldom tells its unit, so a configured number is tried in each of these.
const UNITS: [(usize, &str); 3] = [BYTES, (1 << 10, "KiB"), (1 << 20, "MiB")];
const BEFORE_PADDING: &str = r#"{"padding":""#;
const AFTER_PADDING: &str = r#""}"#;

/// A number that may be a size limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size {
    pub number: usize,
    /// Such as `config.max_size`; `None` for a constant of the code.
    pub source: Option<String>,
}

/// A run of `number * unit - fewer` zeros. `number` is a value from the configuration, so reports
/// show only the name of its field, `source`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfiguredPadding {
    pub source: String,
    pub number: usize,
    /// In bytes.
    pub unit: usize,
    /// Leaves room for the text around the zeros.
    pub fewer: usize,
}

impl ConfiguredPadding {
    pub fn count_bytes(&self) -> usize {
        self.number * self.unit - self.fewer
    }
}

impl Size {
    /// JSON bodies of one byte more than this size, and of exactly this size. There is a pair for
    /// each possible unit, and for each of `framings`, the ways to send a body.
    pub fn list_bodies(&self, framings: &[Framing]) -> Vec<RequestEdit> {
        // A constant of the code is tried only in bytes.
        let is_configured = self.source.is_some();
        let units: &[(usize, &str)] = if is_configured { &UNITS } else { &[BYTES] };
        let json_bytes = BEFORE_PADDING.len() + AFTER_PADDING.len();
        let name = self.source.clone().unwrap_or(self.number.to_string());
        let mut bodies = Vec::new();
        for (unit, unit_name) in units {
            if !BODY_BYTES.contains(&self.number.saturating_mul(*unit)) {
                continue;
            }
            // The JSON around the zeros counts towards the size of the body.
            for (fewer, relation) in [(json_bytes - 1, "just over"), (json_bytes, "exactly")] {
                let padding = self.zeros(*unit, fewer);
                bodies.extend(framings.iter().map(|framing| {
                    RequestEdit::Body(Payload {
                        text: wrap_in_json(&padding),
                        content_type: Some(JSON),
                        framing: *framing,
                        label: format!(
                            "a {} of {relation} {name} {unit_name}",
                            framing.name_body()
                        ),
                    })
                }));
            }
        }
        bodies
    }

    /// Two values such as `x000`: one of exactly this length, and one a character longer.
    pub fn list_values(&self) -> Vec<Text> {
        if !VALUE_BYTES.contains(&self.number) {
            return Vec::new();
        }
        let exact = self.zeros(1, "x".len()).with_prefix("x");
        let longer = self.zeros(1, 0).with_prefix("x");
        vec![exact, longer]
    }

    /// A run of zeros that is `fewer` bytes shorter than this size in `unit`.
    fn zeros(&self, unit: usize, fewer: usize) -> Text {
        let number = self.number;
        Text::from(match self.source.clone() {
            Some(source) => TextContent::ConfiguredPadding(ConfiguredPadding {
                source,
                number,
                unit,
                fewer,
            }),
            None => TextContent::Padding(number * unit - fewer),
        })
    }
}

/// Returns `{"padding":"000…"}`.
pub fn wrap_in_json(padding: &Text) -> Text {
    padding
        .with_prefix(BEFORE_PADDING)
        .with_suffix(AFTER_PADDING)
}
