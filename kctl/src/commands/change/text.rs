//! Text and table rows of `kctl history`.

use kctl_client::output::{Table, format_time, replace_controls};
use kctl_protocol::proto::v1::{AttentionView, ChangeView};
use kctl_protocol::report::change::name_outcome;
use kctl_protocol::text::abbreviate;

/// A row of a history names this many releases and configurations, unless the format is wide.
const LINES_IN_ROW: usize = 3;
/// One long cell would widen all rows.
const MAX_CELL_CHARS: usize = 56;

/// For example `✔ succeeded`. A change counts as `suspected` while one of the `problems` of `kctl
/// status` suggests its undo.
pub fn describe_outcome(change: &ChangeView, problems: &[AttentionView]) -> String {
    let (mark, outcome) = name_outcome(change, problems);
    format!("{mark} {outcome}")
}

/// For example `change 7: apply by ana at 2026-05-04T10:00:00Z "CHG-12"`.
pub fn describe_origin(change: &ChangeView) -> String {
    let mut text = format!("change {}: {}", change.id, change.kind);
    if !change.author.is_empty() {
        text += &format!(" by {}", change.author);
    }
    text += &format!(" at {}", format_time(change.created_at.as_ref()));
    if !change.reason.is_empty() {
        text += &format!(" \"{}\"", change.reason);
    }
    text
}

pub fn indent(line: impl AsRef<str>) -> String {
    format!("    {}", line.as_ref())
}

/// Lays out one entry of a history. The first row has `cells`, the first line of `what`, and
/// `reason`. Each further line of `what` gets a row in which the other cells are empty.
pub fn build_rows(cells: &[String], mut what: Vec<String>, reason: &str, wide: bool) -> Table {
    // "and 1 more" would take as much room as the line that it hides, so allow one extra line.
    if !wide && what.len() > LINES_IN_ROW + 1 {
        let hidden = what.split_off(LINES_IN_ROW);
        what.push(format!("and {} more", hidden.len()));
    }
    let mut lines = what.into_iter();
    let mut first_row = cells.to_vec();
    first_row.extend([lines.next().unwrap_or_default(), reason.to_owned()]);

    let mut rows = vec![first_row];
    for line in lines {
        let mut row = vec![String::new(); cells.len()];
        row.push(line);
        rows.push(row);
    }
    let max_chars = if wide { usize::MAX } else { MAX_CELL_CHARS };
    for cell in rows.iter_mut().flatten() {
        *cell = abbreviate(replace_controls(cell), max_chars);
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wide_entry_has_all_lines_in_full() {
        let what = vec!["é".repeat(100); 9];
        let narrow = build_rows(&["7".into()], what.clone(), "", false);
        assert_eq!(narrow[0][1], "é".repeat(MAX_CELL_CHARS) + "…");
        assert_eq!(narrow[3], ["", "and 6 more"]);

        let wide = build_rows(&["7".into()], what.clone(), "", true);
        assert_eq!(wide[8][1], what[8]);
    }

    #[test]
    fn no_cell_has_control_characters() {
        let text = "a\x1b[2J\nb";
        let rows = build_rows(&[text.into()], vec![text.into()], text, true);
        assert_eq!(rows[0], ["a\u{fffd}[2J\u{fffd}b"; 3]);
    }
}
