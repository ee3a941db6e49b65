//! Decides what a YAML value without quotes means: text, a number, a boolean or null.
//!
//! decK and Kong follow YAML 1.1, where `no` is false and `0755` is octal. A value is ambiguous if
//! the two disagree, or if it is a number that Kong cannot store.

use serde_json::{Number, Value};

/// decK reads these as booleans, Kong as text.
const DECK_ONLY_BOOLEANS: [&str; 4] = ["y", "Y", "n", "N"];

const TOO_LONG: Meaning = Meaning::Ambiguous("the number has more digits than Kong can store");

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Meaning {
    Plain(Value),
    /// Why the value needs quotes or another spelling.
    Ambiguous(&'static str),
}

pub(crate) fn interpret_scalar(text: &str) -> Meaning {
    let value = match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Value::Bool(true),
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            Value::Bool(false)
        }
        _ if DECK_ONLY_BOOLEANS.contains(&text) => {
            return Meaning::Ambiguous(
                "decK reads this letter as true or false, Kong reads it as text",
            );
        }
        _ => return parse_number(text),
    };
    Meaning::Plain(value)
}

/// Reads the text as a number if it is one, and otherwise keeps it as text.
fn parse_number(text: &str) -> Meaning {
    let as_text = || Meaning::Plain(Value::String(text.to_owned()));
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if [".inf", ".Inf", ".INF", ".nan", ".NaN", ".NAN"].contains(&unsigned) {
        return Meaning::Ambiguous("JSON has no such number");
    }
    if !unsigned.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return as_text();
    }

    let digits = unsigned.replace('_', "");
    let negative = text.starts_with('-');
    if let Some(integer) = parse_integer(&digits) {
        return match apply_sign(integer, negative) {
            Some(number) => Meaning::Plain(Value::Number(number)),
            None => TOO_LONG,
        };
    }

    let float = digits
        .parse::<f64>()
        .ok()
        .and_then(|float| Number::from_f64(if negative { -float } else { float }));
    match float {
        // Only digits, yet no `u64`: an integer that is too large.
        Some(_) if digits.bytes().all(|b| b.is_ascii_digit()) => TOO_LONG,
        Some(number) => Meaning::Plain(Value::Number(number)),
        None => as_text(),
    }
}

/// An integer in one of the notations of Go, decK's language. A leading zero means octal, unless an
/// 8 or 9 follows.
fn parse_integer(digits: &str) -> Option<u64> {
    let (digits, radix) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (&digits[2..], 16),
        [b'0', b'o' | b'O', ..] => (&digits[2..], 8),
        [b'0', b'b' | b'B', ..] => (&digits[2..], 2),
        [b'0', _, ..] if !digits.contains(['8', '9']) => (&digits[1..], 8),
        _ => (digits, 10),
    };
    // `from_str_radix` would accept the sign in `0x+1`.
    if digits.starts_with('+') {
        None
    } else {
        u64::from_str_radix(digits, radix).ok()
    }
}

fn apply_sign(integer: u64, negative: bool) -> Option<Number> {
    if negative {
        0_i64.checked_sub_unsigned(integer).map(Number::from)
    } else {
        Some(Number::from(integer))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_mean_what_deck_takes_them_for() {
        for (text, value) in [
            ("", json!(null)),
            ("~", json!(null)),
            ("no", json!(false)),
            ("On", json!(true)),
            ("oN", json!("oN")),
            ("12", json!(12)),
            ("+12", json!(12)),
            ("-12", json!(-12)),
            ("1_000", json!(1000)),
            ("0755", json!(493)),
            ("0o17", json!(15)),
            ("0x1F", json!(31)),
            ("0b101", json!(5)),
            ("0899", json!(899)),
            ("18446744073709551615", json!(u64::MAX)),
            ("-9223372036854775808", json!(i64::MIN)),
            ("1.50", json!(1.5)),
            (".5", json!(0.5)),
            ("5.", json!(5.0)),
            ("1e3", json!(1000.0)),
            ("1e999", json!("1e999")),
            ("1.2.3", json!("1.2.3")),
            ("10.0.0.1", json!("10.0.0.1")),
            ("12:30", json!("12:30")),
            ("2026-12-17", json!("2026-12-17")),
            ("_1", json!("_1")),
            ("-", json!("-")),
            (".", json!(".")),
            ("e5", json!("e5")),
            ("0x", json!("0x")),
            ("0x+1", json!("0x+1")),
            (".internal", json!(".internal")),
        ] {
            assert_eq!(interpret_scalar(text), Meaning::Plain(value), "{text}");
        }
    }

    #[test]
    fn values_without_one_meaning_are_ambiguous() {
        for text in [
            "y",
            "N",
            ".inf",
            "-.INF",
            ".NaN",
            "18446744073709551616",
            "-9223372036854775809",
        ] {
            assert!(
                matches!(interpret_scalar(text), Meaning::Ambiguous(_)),
                "{text}"
            );
        }
    }
}
