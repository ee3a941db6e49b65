//! Compares what a command printed with what a page shows. On the page, `…` stands for any text
//! within a line, and a line of only `…` for any number of lines.

/// Whether counts, times and IDs are the same in every run.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Figures {
    #[default]
    Fixed,
    Vary,
}

/// A word of so many hexadecimal digits is an ID, even if all of them are letters.
const SHORTEST_ID: usize = 7;

/// White space at the end of a line, and empty lines, do not count.
pub fn output_matches(expected: &str, actual: &str, figures: Figures) -> bool {
    let expected = normalize(expected, figures);
    let actual = normalize(actual, figures);
    lines_match(&list_lines(&expected), &list_lines(&actual))
}

fn list_lines(text: &str) -> Vec<&str> {
    text.lines()
        .map(str::trim_end)
        .filter(|line| !line.is_empty())
        .collect()
}

/// Replaces each figure that varies with `0`. The widths of columns vary with the figures.
fn normalize(text: &str, figures: Figures) -> String {
    if figures == Figures::Fixed {
        return text.to_owned();
    }
    let characters: Vec<_> = text.chars().collect();
    let mut masked: Vec<_> = characters
        .chunk_by(|left, right| left.is_ascii_alphanumeric() && right.is_ascii_alphanumeric())
        .flat_map(mask_figures)
        .collect();
    masked.dedup_by(|right, left| left == right && matches!(left, '0' | ' '));
    String::from_iter(masked)
        .replace("0,0", "0")
        .replace("0.0", "0")
}

fn mask_figures(word: &[char]) -> Vec<char> {
    let is_id = word.iter().all(char::is_ascii_hexdigit)
        && (word.len() >= SHORTEST_ID || word.iter().any(char::is_ascii_digit));
    word.iter()
        .map(|c| if is_id || c.is_ascii_digit() { '0' } else { *c })
        .collect()
}

/// Compares one line, in which `…` stands for any text.
fn line_matches(expected: &str, actual: &str) -> bool {
    let Some((start, remaining)) = expected.split_once('…') else {
        return expected == actual;
    };
    let Some(after_start) = actual.strip_prefix(start) else {
        return false;
    };
    // Try every length for the text that the ellipsis stands for.
    (0..=after_start.len())
        .filter(|length| after_start.is_char_boundary(*length))
        .any(|length| line_matches(remaining, &after_start[length..]))
}

/// Compares lines, of which a lone `…` stands for any number.
fn lines_match(expected: &[&str], actual: &[&str]) -> bool {
    match expected {
        [] => actual.is_empty(),
        ["…", remaining @ ..] => {
            (0..=actual.len()).any(|skipped| lines_match(remaining, &actual[skipped..]))
        }
        [first, remaining @ ..] => {
            actual.first().is_some_and(|line| line_matches(first, line))
                && lines_match(remaining, &actual[1..])
        }
    }
}

#[test]
fn only_an_ellipsis_matches_other_output() {
    for (expected, actual, is_match) in [
        ("✔ on 3/3 nodes (…s)", "✔ on 3/3 nodes (2.8s)\r\n", true),
        ("first\n…\nlast", "first\nsecond\nthird\nlast", true),
        ("first\n…\nlast", "first\nlast", true),
        ("✔ on 3/3 nodes (…s)", "✔ on 2/3 nodes (2.8s)", false),
        ("first…", "first\nsecond", false),
        ("first\nlast", "first", false),
        ("", "a warning", false),
    ] {
        let result = output_matches(expected, actual, Figures::Fixed);
        assert_eq!(result, is_match, "{expected:?} against {actual:?}");
    }
}

#[test]
fn figures_may_vary_but_words_may_not() {
    for (actual, is_match) in [
        ("abcdefab 1,204 added in 11s", true),
        ("0f3a91c2   7 faded in 2.8s", false),
        ("0f3a91c2 none added in 2.8s", false),
    ] {
        let result = output_matches("0f3a91c2   7 added in 2.8s", actual, Figures::Vary);
        assert_eq!(result, is_match, "{actual:?}");
    }
}
