//! Adds names to a YAML list and removes names from it, and keeps the notation of the list.
//!
//! kctl puts a comment, the [`MARK`], behind a key that it adds, or behind the items that it adds
//! to an empty key. So removing the last name can restore the original text.
//!
//! A *block list* has one `- name` per line, and a *flow list* is `[a, b]`.

use std::collections::BTreeSet;
use std::ops::Range;

use super::MARK;
use super::lines::{Item, ListNotation};

/// The text with `add` added to the list and `remove` removed from it.
pub fn edit(
    text: &str,
    key: &str,
    notation: &ListNotation,
    add: &[&str],
    remove: &BTreeSet<String>,
) -> String {
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    match notation {
        ListNotation::Absent { .. } | ListNotation::Empty { .. } if add.is_empty() => {
            text.to_owned()
        }
        ListNotation::Absent { at } => {
            let mut lines = vec![format!("{key}: {MARK}")];
            lines.extend(
                add.iter()
                    .map(|name| format!("  - {}", quote_if_needed(name))),
            );
            insert_lines(text, *at, &lines, newline)
        }
        ListNotation::Empty { line_end } => {
            let lines: Vec<String> = add
                .iter()
                .map(|name| format!("  - {} {MARK}", quote_if_needed(name)))
                .collect();
            insert_lines(text, *line_end, &lines, newline)
        }
        ListNotation::Block {
            key_line,
            items,
            indent,
            marked: is_key_added_by_kctl,
        } => {
            let keeps_nothing = items.iter().all(|item| remove.contains(&item.name));
            if keeps_nothing && add.is_empty() {
                return clear_block_list(text, key, key_line, items, *is_key_added_by_kctl);
            }

            let list_end = items.last().map_or(key_line.end, |item| item.line.end);
            // If kctl added all names to an empty list, mark the new ones too. Removing the last
            // one then restores the list.
            let all_added_by_kctl =
                items.iter().all(|item| is_marked(text, item)) && !*is_key_added_by_kctl;
            let mark = if all_added_by_kctl {
                format!(" {MARK}")
            } else {
                String::new()
            };
            let lines: Vec<String> = add
                .iter()
                .map(|name| format!("{indent}- {}{mark}", quote_if_needed(name)))
                .collect();

            // Insert first: that is behind all items, so their ranges stay valid.
            let extended = insert_lines(text, list_end, &lines, newline);
            remove_ranges(
                &extended,
                items
                    .iter()
                    .filter(|item| remove.contains(&item.name))
                    .map(|item| item.line.clone()),
            )
        }
        ListNotation::Flow { inside, items } => edit_flow_list(text, inside, items, add, remove),
    }
}

fn is_marked(text: &str, item: &Item) -> bool {
    text[item.line.clone()].trim_end().ends_with(MARK)
}

/// Removes all names. Deletes a key that kctl added, restores a key that was empty, and writes `[]`
/// after a key whose names the user wrote.
fn clear_block_list(
    text: &str,
    key: &str,
    key_line: &Range<usize>,
    items: &[Item],
    is_key_added_by_kctl: bool,
) -> String {
    let names = items.iter().map(|item| item.line.clone());
    if is_key_added_by_kctl {
        return remove_ranges(text, std::iter::once(key_line.clone()).chain(names));
    }
    if items.iter().all(|item| is_marked(text, item)) {
        return remove_ranges(text, names);
    }
    let after_colon = key_line.start + text[key_line.clone()].find(':').unwrap_or(key.len()) + 1;
    let text = remove_ranges(text, names);
    format!("{} []{}", &text[..after_colon], &text[after_colon..])
}

/// Edits a list in brackets. `inside` is the range between them.
fn edit_flow_list(
    text: &str,
    inside: &Range<usize>,
    items: &[Item],
    add: &[&str],
    remove: &BTreeSet<String>,
) -> String {
    let cuts = find_flow_cuts(items, remove);
    let keeps_any = cuts.len() < items.len();

    let names = add
        .iter()
        .map(|name| quote_if_needed(name))
        .collect::<Vec<_>>()
        .join(", ");
    let separator = if keeps_any && !add.is_empty() {
        ", "
    } else {
        ""
    };

    // Insert first: that is behind all items, so the cuts stay valid.
    let list_end = items.last().map_or(inside.start, |last| last.at.end);
    let (before, after) = text.split_at(list_end);
    let extended = format!("{before}{separator}{names}{after}");
    remove_ranges(&extended, cuts.into_iter())
}

/// The range to delete for each removed item of a flow list. It includes the comma before the item,
/// or the one after it if no earlier item stays.
fn find_flow_cuts(items: &[Item], remove: &BTreeSet<String>) -> Vec<Range<usize>> {
    let mut cuts = Vec::new();
    let mut keeps_earlier = false;
    for (index, item) in items.iter().enumerate() {
        if !remove.contains(&item.name) {
            keeps_earlier = true;
        } else if keeps_earlier {
            cuts.push(items[index - 1].at.end..item.at.end);
        } else {
            let end = items
                .get(index + 1)
                .map_or(item.at.end, |next| next.at.start);
            cuts.push(item.at.start..end);
        }
    }
    cuts
}

/// The text without `ranges`, which are in ascending order.
fn remove_ranges(text: &str, ranges: impl Iterator<Item = Range<usize>>) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut at = 0;
    let mut removes_unterminated_last_line = false;
    for range in ranges {
        kept.push_str(&text[at..range.start]);
        at = range.end;
        removes_unterminated_last_line = range.end == text.len() && !text[range].ends_with('\n');
    }
    kept.push_str(&text[at..]);
    if removes_unterminated_last_line {
        // The last line had no line break, so the new last line has none either.
        let end = kept
            .strip_suffix('\n')
            .map(|text| text.strip_suffix('\r').unwrap_or(text).len());
        kept.truncate(end.unwrap_or(kept.len()));
    }
    kept
}

/// The text with whole lines inserted at `at`, which is the beginning of a line or the end of the
/// text.
fn insert_lines(text: &str, at: usize, lines: &[String], newline: &str) -> String {
    if lines.is_empty() {
        return text.to_owned();
    }
    let (before, after) = text.split_at(at);
    let lines = lines.join(newline);
    if before.is_empty() || before.ends_with('\n') {
        format!("{before}{lines}{newline}{after}")
    } else {
        format!("{before}{newline}{lines}{after}")
    }
}

/// The name, in quotes if a YAML parser could read it as something other than text.
fn quote_if_needed(name: &str) -> String {
    let keywords = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let needs_quotes = name.starts_with(|c: char| c.is_ascii_digit())
        || keywords.contains(&name.to_ascii_lowercase().as_str());
    if needs_quotes {
        format!("\"{name}\"")
    } else {
        name.to_owned()
    }
}
