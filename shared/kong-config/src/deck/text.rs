//! Limits the size of a file, and turns its bytes into text with `\n` as the only line end.

use kctl_protocol::encoding;

use super::problem::{DeckProblems, FileLine};

/// Larger files are rejected. Dumps of gateways with 100,000 routes are smaller.
pub const MAX_FILE_BYTES: u64 = 64 << 20;

/// `None` after a problem.
pub(super) fn decode(file: u32, bytes: &[u8], problems: &mut DeckProblems) -> Option<String> {
    if bytes.len() as u64 > MAX_FILE_BYTES {
        let at = FileLine { file, line: 1 };
        problems.add_to_line(at, "the file is larger than 64 MiB", "split the file");
        return None;
    }
    match encoding::decode(bytes) {
        Ok(text) => Some(normalize_line_ends(text.into_owned())),
        Err(error) => {
            let line = u32::try_from(error.line).unwrap_or(u32::MAX);
            problems.add_to_line(
                FileLine { file, line },
                &format!("the file is not {} text", error.encoding),
                "save the file with the encoding UTF-8",
            );
            None
        }
    }
}

/// Replaces the line ends of Windows and old Macs, so that all later steps count the same lines.
pub(super) fn normalize_line_ends(text: String) -> String {
    if text.contains('\r') {
        text.replace("\r\n", "\n").replace('\r', "\n")
    } else {
        text
    }
}
