//! Parses the values in a line of the access log, without allocating.

use kctl_protocol::time::Period;

/// The lengths of `$time_local` and `$time_iso8601`.
pub(crate) const LOCAL_TIME_BYTES: usize = 26;
pub(crate) const ISO_TIME_BYTES: usize = 25;
/// `$msec` is rounded to periods of this length, so that many lines share one.
const MSEC_PERIOD_MS: u64 = 250;

/// The parameter `escape` of a `log_format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Escape {
    Default,
    Json,
    None,
}

impl Escape {
    /// The first byte that the escaped `text` stands for, and the text after it.
    pub(crate) fn split_first(self, text: &[u8]) -> Option<(u8, &[u8])> {
        match (self, text) {
            (Self::Default, [b'\\', b'x', high, low, rest @ ..])
            | (Self::Json, [b'\\', b'u', b'0', b'0', high, low, rest @ ..]) => {
                let mut byte = [0];
                hex::decode_to_slice([*high, *low], &mut byte).ok()?;
                Some((byte[0], rest))
            }
            (Self::Json, [b'\\', letter, rest @ ..]) => {
                let byte = match letter {
                    b'b' => 0x08,
                    b'f' => 0x0c,
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    other => *other,
                };
                Some((byte, rest))
            }
            (_, [byte, rest @ ..]) => Some((*byte, rest)),
            (_, []) => None,
        }
    }
}

/// The method and the target of a well-formed request line, such as `GET /a?b HTTP/1.1`.
pub fn split_request_line(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let [line @ .., b' ', b'H', b'T', b'T', b'P', b'/', _, b'.', _] = line.trim_ascii_end() else {
        return None;
    };
    let method_end = line
        .iter()
        .position(|byte| !matches!(byte, b'A'..=b'Z' | b'_' | b'-'))?;
    let (method, rest) = line.split_at(method_end);
    let target = rest.strip_prefix(b" ")?.trim_ascii();
    let is_well_formed = !method.is_empty() && memchr::memchr(b' ', target).is_none();
    is_well_formed.then_some((method, target))
}

pub(crate) fn parse_number<T: TryFrom<u64>>(digits: &[u8]) -> Option<T> {
    if digits.is_empty() {
        return None;
    }
    let number = digits.iter().try_fold(0_u64, |number, digit| {
        let digit = char::from(*digit).to_digit(10)?;
        number.checked_mul(10)?.checked_add(digit.into())
    })?;
    number.try_into().ok()
}

/// Converts seconds such as `1.250` to milliseconds.
pub(crate) fn parse_millis(seconds: &[u8]) -> Option<u64> {
    let (whole, fraction) = seconds.split_last_chunk::<3>()?;
    let whole: u64 = parse_number(whole.strip_suffix(b".")?)?;
    whole
        .checked_mul(1_000)?
        .checked_add(parse_number(fraction)?)
}

/// The last status in a list such as `502, 200`. Clients get the answer of the last upstream.
pub(crate) fn parse_last_status(list: &[u8]) -> Option<u16> {
    parse_number(list.rsplit(|byte| *byte == b' ').next()?)
}

/// Parses the times of lines. It remembers the last date, which most lines repeat.
#[derive(Debug, Default)]
pub struct TimeParser {
    last_text: Vec<u8>,
    last_period: Option<Period>,
}

impl TimeParser {
    /// Parses `$time_local`, `$time_iso8601` or `$msec`, which it tells apart by their lengths.
    pub fn parse(&mut self, text: &[u8]) -> Option<Period> {
        let layout = match text.len() {
            LOCAL_TIME_BYTES => "%d/%b/%Y:%T %z",
            ISO_TIME_BYTES => "%FT%T%:z",
            _ => return Some(Period::around(parse_millis(text)?, MSEC_PERIOD_MS)),
        };
        if self.last_text != text {
            text.clone_into(&mut self.last_text);
            self.last_period = jiff::Timestamp::strptime(layout, text)
                .ok()
                .and_then(|time| time.as_millisecond().try_into().ok())
                .map(|ms| Period::around(ms, 1_000));
        }
        self.last_period
    }
}
