//! Limits how deeply the values of a request are nested. The code that edits, compares and encodes
//! them recurses, so admission checks their text first.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

/// Half of what serde_json reads. The rest is room for the messages and files around a value.
pub const MAX_DEPTH: usize = 64;

/// Checks the text `json` as the value at the dotted `path`. Each part of the path is one level.
///
/// # Errors
/// `INVALID_REQUEST`.
pub fn check_depth(path: &str, json: &str) -> Result<(), Fault> {
    let depth = path.split('.').count() + measure_nesting(json);
    if depth <= MAX_DEPTH {
        return Ok(());
    }
    let message = format!("{path:.60} is nested {depth} levels deep; the limit is {MAX_DEPTH}");
    Err(Fault::new(Code::INVALID_REQUEST, message).hint("use a shorter path or a flatter value"))
}

fn measure_nesting(json: &str) -> usize {
    let mut depth: usize = 0;
    let mut deepest = 0;
    let mut is_in_string = false;
    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => is_in_string = !is_in_string,
            b'[' | b'{' if !is_in_string => depth += 1,
            b']' | b'}' if !is_in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_and_its_value_count_together() {
        let path = vec!["a"; MAX_DEPTH - 2].join(".");
        assert_eq!(check_depth(&path, r#"[{"a": 1}, [], []]"#), Ok(()));
        assert!(check_depth(&path, r#"[{"a": []}]"#).is_err());
    }

    #[test]
    fn brackets_in_strings_do_not_count() {
        assert_eq!(measure_nesting(r#"["[[\"[[", "\\", "]]", [1]]"#), 2);
    }
}
