//! Reads the database migrations of a release without running them.
//!
//! A plugin lists them as `return { "000_base", "001_add_ttl" }`. Each name is a module below
//! `migrations/`, with the steps `up` or `up_f`, and perhaps a `teardown` that runs later.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::digest::Digest;
use kctl_protocol::spec::migration::Migration;

use crate::Package;
use crate::lua::{LuaToken, stream_tokens};

/// Kong finds the list of migrations in the first of these files.
const LISTS: [&str; 2] = ["migrations.lua", "migrations/init.lua"];

/// Content by path, relative to the plugin's directory.
type Files<'a> = BTreeMap<&'a str, &'a [u8]>;

impl Package {
    /// The release's migrations, in the order in which Kong runs them.
    pub fn migrations(&self) -> Vec<Migration> {
        let files = self.files.iter();
        let files = files.map(|file| (file.entry.path.as_str(), file.bytes.as_slice()));
        read_migrations(&files.collect())
    }
}

fn read_migrations(files: &Files<'_>) -> Vec<Migration> {
    let Some(list) = LISTS.iter().find_map(|path| files.get(*path)) else {
        return Vec::new();
    };
    if is_computed(list) {
        return read_named(list_modules(files), files);
    }
    let names = stream_tokens(list).filter_map(|(token, _)| match token {
        LuaToken::Text(name) => Some(name),
        _ => None,
    });
    read_named(names, files)
}

/// Reads each file once, however often the list names it.
fn read_named(names: impl IntoIterator<Item = String>, files: &Files<'_>) -> Vec<Migration> {
    let mut migrations = Vec::new();
    let mut read_paths = BTreeSet::new();
    for name in names {
        let module = format!("migrations/{}", name.replace('.', "/"));
        let paths = [format!("{module}.lua"), format!("{module}/init.lua")];
        if let Some((path, source)) = paths
            .iter()
            .find_map(|path| files.get_key_value(path.as_str()))
            && read_paths.insert(*path)
        {
            migrations.push(read_migration(name, source));
        }
    }
    migrations
}

/// Whether code may compute the names, so that the list's string literals do not tell them.
fn is_computed(list: &[u8]) -> bool {
    stream_tokens(list).any(|(token, _)| {
        matches!(
            token,
            LuaToken::Concat | LuaToken::Sign(b'(') | LuaToken::Name("require")
        )
    })
}

/// Every module that a computed list could name.
fn list_modules(files: &Files<'_>) -> Vec<String> {
    files
        .keys()
        .filter_map(|path| path.strip_circumfix("migrations/", ".lua"))
        .filter(|name| *name != "init")
        .map(str::to_owned)
        .collect()
}

fn read_migration(name: String, source: &[u8]) -> Migration {
    // The digest ignores comments and white space, even in strings of SQL, so that reformatting
    // does not count as a changed migration.
    let words = stream_tokens(source)
        .flat_map(|(_, span)| source[span.bytes].split(u8::is_ascii_whitespace))
        .filter(|word| !word.is_empty());
    let mut content = Vec::new();
    for word in words {
        if !content.is_empty() {
            content.push(b' ');
        }
        content.extend_from_slice(word);
    }
    // A file without an `up` step gets its steps from another module, which may add a teardown.
    let is_built_elsewhere = !mentions(source, "up") && !mentions(source, "up_f");
    Migration {
        name,
        content: Digest::of(&content),
        has_teardown: is_built_elsewhere || mentions(source, "teardown"),
    }
}

fn mentions(source: &[u8], key: &str) -> bool {
    stream_tokens(source).any(|(token, _)| match token {
        LuaToken::Name(name) => name == key,
        LuaToken::Text(text) => text == key,
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(source: &str) -> Migration {
        read_migration("a".into(), source.as_bytes())
    }

    #[test]
    fn a_literal_list_decides_and_a_computed_one_names_every_file() {
        for (list, expected) in [
            ("return { 'b', 'a' }", vec!["b", "a"]),
            ("return { 'a', --[['b']] }", vec!["a"]),
            ("return find()", vec!["a", "b"]),
        ] {
            let files = Files::from([
                ("migrations/init.lua", list.as_bytes()),
                ("migrations/a.lua", b"".as_slice()),
                ("migrations/b.lua", b"".as_slice()),
            ]);
            let names = Vec::from_iter(read_migrations(&files).into_iter().map(|one| one.name));
            assert_eq!(names, expected, "{list}");
        }
    }

    #[test]
    fn comments_and_layout_do_not_change_a_migration() {
        let plain = read("return {up='SELECT 1'}");
        assert_eq!(plain, read("-- teardown\r\nreturn { up = 'SELECT  1' }"));
        assert_ne!(plain, read("return {up='SELECT 2'}"));
    }

    #[test]
    fn a_teardown_is_assumed_unless_the_source_rules_it_out() {
        assert!(!read("return { up = '' }").has_teardown);
        assert!(read("return { up = '', ['teardown'] = f }").has_teardown);
        assert!(read("return require 'builder'").has_teardown);
    }
}
