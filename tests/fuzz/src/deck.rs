//! Reads the input as a decK file with templates, and edits it as Kong's declarative file.

use std::collections::BTreeSet;
use std::hint::black_box;

use kctl_kong_config::ConfigEntry;
use kctl_kong_config::deck::{self, DeckProblem, DeckSource};
use kctl_kong_config::declarative::{self, DeclarativeEdit};

const NEW_ENTRY: &[u8] = b"{_format_version: '3.0', plugins: [
  {name: guard, id: 00000000-0000-4000-8000-000000000001, config: {keys: [a]}}]}";
const DELETED_ID: &str = "00000000-0000-4000-8000-000000000002";

pub fn run(input: &[u8]) {
    if let Ok(entries) = read_entries(input) {
        check_export(&entries);
        black_box(deck::read_gateway(&as_files(input), &look_up).ok());
    }
    if let Ok(text) = str::from_utf8(input) {
        check_edit(text);
    }
}

fn check_export(entries: &[ConfigEntry]) {
    let exported = deck::write(entries, &BTreeSet::new());
    let reread = read_entries(exported.as_bytes()).unwrap();
    assert_eq!(deck::write(&reread, &BTreeSet::new()), exported);
}

fn check_edit(text: &str) {
    let edit = DeclarativeEdit {
        put: read_entries(NEW_ENTRY).unwrap(),
        delete: [DELETED_ID.to_owned()].into(),
        ..DeclarativeEdit::default()
    };
    if let Ok(edited) = edit.apply(text) {
        declarative::read(&edited).unwrap();
    }
}

fn read_entries(bytes: &[u8]) -> Result<Vec<ConfigEntry>, Vec<DeckProblem>> {
    let located = deck::read(&as_files(bytes), &look_up)?.entries;
    Ok(located.into_iter().map(|located| located.entry).collect())
}

fn as_files(bytes: &[u8]) -> [DeckSource<'_>; 1] {
    [DeckSource {
        name: "kong.yaml",
        bytes,
    }]
}

fn look_up(variable: &str) -> Option<String> {
    let value = match variable {
        "DECK_NUMBER" => "1",
        "DECK_TEXT" => "grüße",
        "DECK_LINES" => "a\r\nb\n",
        "DECK_EMPTY" => "",
        _ => return None,
    };
    Some(value.to_owned())
}
