//! Adds names to a YAML list and removes names from it, and keeps the notation of the list.
//!
//! kctl puts a comment, the [`MARK`], behind a key that it adds, or behind the items that it adds
//! to an empty key. So removing the last name can restore the original text.
//!
//! A block list has one `- name` per line, and a flow list is `[a, b]`.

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
            insert_lines(text, *at, &lines)
        }
        ListNotation::Empty { line_end } => {
            let lines: Vec<String> = add
                .iter()
                .map(|name| format!("  - {} {MARK}", quote_if_needed(name)))
                .collect();
            insert_lines(text, *line_end, &lines)
        }
        ListNotation::Block {
            key_line,
            items,
            indent,
            is_key_added_by_kctl,
        } => {
            let list = BlockList {
                key_line,
                items,
                indent,
                origin: Origin::of(text, items, *is_key_added_by_kctl),
            };
            let keeps_nothing = items.iter().all(|item| remove.contains(&item.name));
            if keeps_nothing && add.is_empty() {
                list.clear(text, key)
            } else {
                list.edit(text, add, remove)
            }
        }
        ListNotation::Flow { inside, items } => edit_flow_list(text, inside, items, add, remove),
    }
}

/// What the file had in place of a block list before kctl edited it, according to the marks.
enum Origin {
    /// The key's line has the mark.
    NoKey,
    /// Every item has the mark.
    EmptyKey,
    UsersNames,
}

impl Origin {
    fn of(text: &str, items: &[Item], is_key_added_by_kctl: bool) -> Self {
        let is_marked = |item: &Item| text[item.line.clone()].trim_end().ends_with(MARK);
        if is_key_added_by_kctl {
            Self::NoKey
        } else if items.iter().all(is_marked) {
            Self::EmptyKey
        } else {
            Self::UsersNames
        }
    }
}

struct BlockList<'a> {
    key_line: &'a Range<usize>,
    items: &'a [Item],
    indent: &'a str,
    origin: Origin,
}

impl BlockList<'_> {
    /// Removes all names. Deletes a key that kctl added, restores a key that was empty, and writes
    /// `[]` after a key whose names the user wrote.
    fn clear(&self, text: &str, key: &str) -> String {
        let key_line = self.key_line.clone();
        let item_lines = self.items.iter().map(|item| item.line.clone());
        match self.origin {
            Origin::NoKey => remove_ranges(text, std::iter::once(key_line).chain(item_lines)),
            Origin::EmptyKey => remove_ranges(text, item_lines),
            Origin::UsersNames => {
                let colon = self.key_line.start + text[key_line].find(':').unwrap_or(key.len());
                // The items come after the colon, so removing them does not move it.
                let cleared = remove_ranges(text, item_lines);
                let (before, after) = cleared.split_at(colon + 1);
                format!("{before} []{after}")
            }
        }
    }

    fn edit(&self, text: &str, add: &[&str], remove: &BTreeSet<String>) -> String {
        let mark = match self.origin {
            // A later edit recognizes this origin only if every item has the mark.
            Origin::EmptyKey => format!(" {MARK}"),
            Origin::NoKey | Origin::UsersNames => String::new(),
        };
        let lines: Vec<String> = add
            .iter()
            .map(|name| format!("{}- {}{mark}", self.indent, quote_if_needed(name)))
            .collect();

        // Insert first: that is behind all items, so their ranges stay valid.
        let list_end = self
            .items
            .last()
            .map_or(self.key_line.end, |item| item.line.end);
        let extended = insert_lines(text, list_end, &lines);
        let removed_items = self.items.iter().filter(|item| remove.contains(&item.name));
        remove_ranges(&extended, removed_items.map(|item| item.line.clone()))
    }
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
    let keeps_any = items.iter().any(|item| !remove.contains(&item.name));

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
    let list_end = items
        .last()
        .map_or(inside.start, |last| last.name_range.end);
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
            cuts.push(items[index - 1].name_range.end..item.name_range.end);
        } else {
            let end = items
                .get(index + 1)
                .map_or(item.name_range.end, |next| next.name_range.start);
            cuts.push(item.name_range.start..end);
        }
    }
    cuts
}

/// The text without `ranges`, which are in ascending order.
fn remove_ranges(text: &str, ranges: impl Iterator<Item = Range<usize>>) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut last_cut = 0..0;
    for cut in ranges {
        kept.push_str(&text[last_cut.end..cut.start]);
        last_cut = cut;
    }
    kept.push_str(&text[last_cut.end..]);

    // If the removed last line had no line break, the new last line gets none either.
    let has_cut_last_line = last_cut.end == text.len();
    if has_cut_last_line && !text[last_cut].ends_with('\n') {
        remove_final_line_break(&mut kept);
    }
    kept
}

fn remove_final_line_break(text: &mut String) {
    if text.ends_with("\r\n") {
        text.truncate(text.len() - "\r\n".len());
    } else if text.ends_with('\n') {
        text.pop();
    }
}

/// The text with whole lines inserted at `at`, which is the beginning of a line or the end of the
/// text.
fn insert_lines(text: &str, at: usize, lines: &[String]) -> String {
    if lines.is_empty() {
        return text.to_owned();
    }
    let (before, after) = text.split_at(at);
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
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
