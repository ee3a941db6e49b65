//! Decodes the bytes of a file to text, whichever encoding and line ends its editor used.

/// Larger files are rejected. Dumps of gateways with 100,000 routes are smaller.
pub const MAX_FILE_BYTES: u64 = 64 << 20;

#[derive(Debug, PartialEq)]
pub(super) struct DecodeError {
    pub line: u32,
    pub message: &'static str,
    pub hint: &'static str,
}

/// Decodes UTF-8 and UTF-16, with or without a byte order mark, and turns every line end into `\n`.
pub(super) fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(DecodeError {
            line: 1,
            message: "the file is larger than 64 MiB",
            hint: "split the file",
        });
    }
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest)?,
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        // The first character of YAML and JSON is ASCII, so one half of it is zero.
        [1..=255, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=255, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    Ok(normalize_line_ends(text))
}

/// Replaces the line ends of Windows and old Macs, so that all later steps count the same lines.
pub(super) fn normalize_line_ends(text: String) -> String {
    if text.contains('\r') {
        text.replace("\r\n", "\n").replace('\r', "\n")
    } else {
        text
    }
}

fn decode_utf8(bytes: &[u8]) -> Result<String, DecodeError> {
    std::str::from_utf8(bytes)
        .map(str::to_owned)
        .map_err(|error| {
            let before = &bytes[..error.valid_up_to()];
            let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
            let line = u32::try_from(line).unwrap_or(u32::MAX);
            DecodeError {
                line,
                message: "the file is not UTF-8 text",
                hint: "save the file with the encoding UTF-8",
            }
        })
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, DecodeError> {
    let (pairs, remainder) = bytes.as_chunks::<2>();
    let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>());
    match text {
        Ok(text) if remainder.is_empty() => Ok(text),
        _ => Err(DecodeError {
            line: 1,
            message: "the file is damaged UTF-16 text",
            hint: "save the file with the encoding UTF-8",
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_and_line_end_gives_the_same_text() {
        let text = "name: zoë\nid: 😀\n";
        let windows = text.replace('\n', "\r\n");
        let units: Vec<u16> = windows.encode_utf16().collect();
        let little: Vec<u8> = units.iter().flat_map(|unit| unit.to_le_bytes()).collect();
        let big: Vec<u8> = units.iter().flat_map(|unit| unit.to_be_bytes()).collect();
        for bytes in [
            text.as_bytes().to_vec(),
            windows.as_bytes().to_vec(),
            text.replace('\n', "\r").into_bytes(),
            [b"\xef\xbb\xbf", windows.as_bytes()].concat(),
            [b"\xff\xfe".as_slice(), &little].concat(),
            [b"\xfe\xff".as_slice(), &big].concat(),
            little,
            big,
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn bytes_that_are_no_text_are_rejected_with_their_line() {
        assert_eq!(decode(b"a: 1\nb: \xe9\n").unwrap_err().line, 2);
        assert_eq!(decode(b"\xff\xfea").unwrap_err().line, 1);
        assert_eq!(decode(b"\xff\xfe\x00\xd8").unwrap_err().line, 1);
    }
}
