//! Checks that the generated pages in docs/ match the sources, and that all links resolve.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::render_pages;

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

fn list_markdown_files(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries.filter(|path| path.extension().is_some_and(|end| end == "md"))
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
        let committed =
            fs::read_to_string(repository_root().join("docs").join(name)).unwrap_or_default();
        assert!(
            committed == text,
            "docs/{name} is out of date; regenerate it: cargo run --bin kctl -- manual --markdown docs"
        );
    }
}

#[test]
fn links_resolve() {
    for page in list_markdown_files(&repository_root())
        .chain(list_markdown_files(&repository_root().join("docs")))
    {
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
