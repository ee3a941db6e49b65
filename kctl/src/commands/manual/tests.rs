//! Checks that the generated pages in docs/ match the sources, and that the links, source files
//! and commands that the documentation names exist.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod suggestions;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;

use super::render_pages;

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

/// The files below `directory` whose name ends with `suffix`, without those of cargo and git.
fn list_files(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.ends_with("target") || path.ends_with(".git") {
            continue;
        }
        if path.is_dir() {
            files.extend(list_files(&path, suffix));
        } else if path.to_string_lossy().ends_with(suffix) {
            files.push(path);
        }
    }
    files
}

/// Expands `a/{b,c}.rs` as a shell does.
fn expand_braces(pattern: &str) -> Vec<String> {
    let Some((start, rest)) = pattern.split_once('{') else {
        return vec![pattern.to_owned()];
    };
    let (choices, end) = rest.split_once('}').unwrap();
    choices
        .split(',')
        .flat_map(|choice| expand_braces(&format!("{start}{}{end}", choice.trim())))
        .collect()
}

/// The anchors of a page's headings, as GitHub makes them.
fn anchors(page: &str) -> BTreeSet<String> {
    let is_anchor_char = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    let headings = page
        .lines()
        .filter(|line| line.starts_with('#'))
        .map(|line| line.trim_start_matches('#'));
    headings
        .map(|heading| {
            heading
                .trim()
                .to_lowercase()
                .chars()
                .filter(is_anchor_char)
                .collect::<String>()
                .replace(' ', "-")
        })
        .collect()
}

#[test]
fn generated_pages_are_up_to_date() {
    for (name, text) in render_pages() {
        let committed = fs::read_to_string(repository_root().join("docs/reference").join(name))
            .unwrap_or_default();
        assert!(
            committed == text,
            "docs/reference/{name} is out of date; regenerate it: \
             cargo run --bin kctl -- manual --markdown docs/reference"
        );
    }
}

#[test]
fn links_resolve() {
    for page in list_files(&repository_root(), ".md") {
        let text = fs::read_to_string(&page).unwrap();
        for link in text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            if file.contains("://") {
                continue;
            }
            let target = if file.is_empty() {
                page.clone()
            } else {
                page.parent().unwrap().join(file)
            };
            assert!(target.exists(), "{}: there is no {link}", page.display());
            if !anchor.is_empty() {
                let headings = anchors(&fs::read_to_string(&target).unwrap());
                assert!(
                    headings.contains(anchor),
                    "{}: {link} names no heading",
                    page.display()
                );
            }
        }
    }
}

#[test]
fn source_files_named_in_markdown_exist() {
    let sources = list_files(&repository_root(), ".rs");
    let file_name = Regex::new(r"`((?:[\w./-]|\{[\w/, -]+\})+\.rs)`").unwrap();

    let mut missing = Vec::new();
    for page in list_files(&repository_root(), ".md") {
        let text = fs::read_to_string(&page).unwrap();
        for name in file_name
            .captures_iter(&text)
            .flat_map(|found| expand_braces(&found[1]))
        {
            if !sources.iter().any(|source| source.ends_with(&name)) {
                missing.push(format!("{}: there is no {name}", page.display()));
            }
        }
    }
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}
