//! Replaces the text between the markers of the two pages that have figures.

use std::fs;
use std::ops::Range;
use std::path::Path;

use crate::tables::Run;

const BENCHMARKS: &str = "docs/maintainers/benchmarks.md";
const README: &str = "README.md";
const BEGIN: &str = "<!-- bench: begin -->";
const END: &str = "<!-- bench: end -->";

pub fn check_markers(repository: &Path) -> Result<(), String> {
    for page in [BENCHMARKS, README] {
        read(&repository.join(page))?;
    }
    Ok(())
}

pub fn write(repository: &Path, run: &Run) -> Result<(), String> {
    replace_figures(&repository.join(BENCHMARKS), &run.format_tables())?;
    replace_figures(&repository.join(README), &run.format_headline())
}

fn replace_figures(path: &Path, figures: &str) -> Result<(), String> {
    let (mut text, marked) = read(path)?;
    text.replace_range(marked, &format!("\n\n{figures}\n"));
    fs::write(path, text).map_err(|e| format!("{}: {e}", path.display()))
}

/// Returns the page, and the range between its markers.
fn read(path: &Path) -> Result<(String, Range<usize>), String> {
    let name = path.display();
    let text = fs::read_to_string(path)
        .map_err(|e| format!("{name}: {e}; run --write in the root of the repository"))?;
    let marked = find_marked_range(&text)
        .ok_or_else(|| format!("{name} needs one line {BEGIN} and, below it, one line {END}"))?;
    Ok((text, marked))
}

fn find_marked_range(text: &str) -> Option<Range<usize>> {
    let start = find_only(text, BEGIN)? + BEGIN.len();
    let end = find_only(text, END)?;
    (start <= end).then_some(start..end)
}

fn find_only(text: &str, marker: &str) -> Option<usize> {
    text.find(marker)
        .filter(|first| text.rfind(marker) == Some(*first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_between_the_markers_is_replaced() {
        let page = tempfile::NamedTempFile::new().unwrap();
        fs::write(&page, format!("above ÷\n{BEGIN}\n{END}\nbelow\n")).unwrap();
        replace_figures(page.path(), "old\n").unwrap();
        replace_figures(page.path(), "new\n").unwrap();
        assert_eq!(
            fs::read_to_string(&page).unwrap(),
            format!("above ÷\n{BEGIN}\n\nnew\n\n{END}\nbelow\n")
        );
    }

    #[test]
    fn missing_swapped_or_repeated_markers_are_rejected() {
        let cases: [&[&str]; 4] = [&[BEGIN], &[END], &[END, BEGIN], &[BEGIN, END, BEGIN, END]];
        for lines in cases {
            assert_eq!(find_marked_range(&lines.join("\n")), None, "{lines:?}");
        }
    }

    #[test]
    fn the_pages_of_this_repository_have_their_markers() {
        check_markers(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")).unwrap();
    }
}
