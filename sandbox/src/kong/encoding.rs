//! MD5 for configuration hashes, base64 for page offsets, and numbers, in the forms Kong shows them.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use md5::{Digest as _, Md5};
use serde_json::Value;

use super::lua::json::to_number;
use super::version;

/// The digits of a number that Lua prints. Kong writes no more to Postgres, or into YAML.
pub const LUA_DIGITS: usize = 14;

/// Accepts what ngx accepts: with or without padding, and with any spare bits in the last digit.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// Standard base64 with padding.
pub fn base64(bytes: &[u8]) -> String {
    LENIENT.encode(bytes)
}

/// Decodes standard or URL-safe base64, padded or not.
pub fn base64_decode(text: &str) -> Option<Vec<u8>> {
    LENIENT
        .decode(text.replace('-', "+").replace('_', "/"))
        .ok()
}

/// The MD5 of `bytes` as 32 hexadecimal digits.
pub fn md5(bytes: &[u8]) -> String {
    hex::encode(Md5::digest(bytes))
}

/// The digits of a number in an answer of the Admin API.
pub fn json_digits() -> usize {
    if version::is_at_least(3, 6, 0) {
        16
    } else {
        LUA_DIGITS
    }
}

/// Rounds each number in `value` to this many significant digits.
pub fn round_numbers(value: &mut Value, digits: usize) {
    match value {
        Value::Number(number) => {
            let text = format!("{:.*e}", digits - 1, number.as_f64().unwrap_or_default());
            *number = to_number(text.parse().unwrap_or_default());
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| round_numbers(item, digits)),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|field| round_numbers(field, digits)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::{base64, base64_decode, md5};

    #[test]
    fn offsets_survive_every_form_of_base64() {
        assert_eq!(base64(b"[\"a?>\"]"), "WyJhPz4iXQ==");
        for text in ["WyJhPz4iXQ==", "WyJhPz4iXQ", "WyJhPz4iXR"] {
            assert_eq!(
                base64_decode(text).as_deref(),
                Some(&b"[\"a?>\"]"[..]),
                "{text}"
            );
        }
        assert_eq!(base64_decode("_-8"), base64_decode("/+8="));
        assert_eq!(base64_decode("no base64!"), None);
    }

    #[test]
    fn known_digests() {
        assert_eq!(md5(b""), "d41d8cd98f00b204e9800998ecf8427e");
    }
}
