//! Evaluates `${{ … }}` in the text of a file, before YAML is parsed, as decK does. For example,
//! `port: ${{ env "DECK_PORT" }}` becomes `port: 6379`.
//!
//! Expressions in comment lines stay as they are. A value may have several lines, so
//! [`ExpandedText`] remembers which line of the file each line of the result came from.

mod expression;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::problem::{DeckProblems, FileLine, NO_PATH, TEMPLATE};
use super::text::normalize_line_ends;

/// Looks up an environment variable.
pub(super) type Env<'a> = dyn Fn(&str) -> Option<String> + 'a;

pub(super) const OPEN: &str = "${{";
const CLOSE: &str = "}}";

/// Values longer than this in total are rejected: a variable holds at most 128 KiB, but a file can
/// repeat it.
const MAX_INSERTED: usize = 16 << 20;

/// Replaces an expression that failed. It is valid wherever YAML allows a value.
const PLACEHOLDER: &str = "0";

/// The text to parse.
#[derive(Debug)]
pub(super) struct ExpandedText {
    pub text: String,
    /// The line of the file for each line of `text`; empty if they are the same.
    lines: Vec<u32>,
    /// Lines of the file with a value from an expression.
    expression_lines: BTreeSet<u32>,
}

impl ExpandedText {
    /// The line of the file for a line of the text, both counted from 1.
    pub fn line(&self, line: usize) -> u32 {
        let Some(last_file_line) = self.lines.last() else {
            // The file has no expressions, so its lines have not moved.
            return u32::try_from(line).unwrap_or(u32::MAX);
        };
        let index = line.saturating_sub(1);
        *self.lines.get(index).unwrap_or(last_file_line)
    }

    pub fn has_expression(&self, line: u32) -> bool {
        self.expression_lines.contains(&line)
    }
}

/// Replaces every expression in `text` by its value, and reports those that fail.
pub(super) fn render(
    file: u32,
    text: String,
    env: &Env,
    problems: &mut DeckProblems,
) -> ExpandedText {
    if !text.contains(OPEN) {
        return ExpandedText {
            text,
            lines: Vec::new(),
            expression_lines: BTreeSet::new(),
        };
    }

    let mut renderer = Renderer::new(file, &text);
    while renderer.copy_until_expression() {
        if renderer.replace_expression(env, problems).is_break() {
            break;
        }
    }
    renderer.finish(problems)
}

/// Walks through the text of one file, from expression to expression.
struct Renderer<'a> {
    file: u32,
    /// The part of the file that has not been read.
    rest: &'a str,
    out: Output,
    /// What remains of [`MAX_INSERTED`].
    bytes_left: usize,
    /// A second such limit, for the template function `indent`. Its results take memory even if
    /// they only feed another function.
    indented_bytes_left: usize,
    expression_lines: BTreeSet<u32>,
    failed_lines: Vec<FileLine>,
}

impl<'a> Renderer<'a> {
    fn new(file: u32, text: &'a str) -> Self {
        Self {
            file,
            rest: text,
            out: Output {
                text: String::with_capacity(text.len()),
                lines: vec![1],
                line: 1,
                is_line_blank: true,
            },
            bytes_left: MAX_INSERTED,
            indented_bytes_left: MAX_INSERTED,
            expression_lines: BTreeSet::new(),
            failed_lines: Vec::new(),
        }
    }

    /// Copies the text up to the next `${{` outside a comment line, and skips that `${{`. Returns
    /// false if there is none.
    fn copy_until_expression(&mut self) -> bool {
        while let Some(start) = self.rest.find(OPEN) {
            let (before, from_open) = self.rest.split_at(start);
            if self.out.ends_in_comment(before) {
                self.copy(before.len() + first_line(from_open).len());
            } else {
                self.copy(before.len());
                self.take(OPEN.len());
                return true;
            }
        }
        false
    }

    /// Reads one expression, and writes its value. Breaks if the values have become too large.
    fn replace_expression(&mut self, env: &Env, problems: &mut DeckProblems) -> ControlFlow<()> {
        let at = FileLine {
            file: self.file,
            line: self.out.line,
        };
        let value = match expression::evaluate(self.rest, env, &mut self.indented_bytes_left) {
            Ok((value, length)) => {
                let expression = self.take(length);
                self.trim_around(expression);
                if value.len() > self.bytes_left {
                    let message = "the values of all expressions are larger than 16 MiB";
                    problems.add(TEMPLATE, at, NO_PATH, message, "use smaller values");
                    return ControlFlow::Break(());
                }
                normalize_line_ends(value)
            }
            Err(error) => {
                // Go on with a placeholder, so that all bad expressions are reported at once.
                problems.add(TEMPLATE, at, NO_PATH, error.message, error.hint);
                self.failed_lines.push(at);
                self.skip_invalid_expression();
                PLACEHOLDER.to_owned()
            }
        };
        self.bytes_left = self.bytes_left.saturating_sub(value.len());
        self.expression_lines.insert(at.line);
        self.out.push_value(&value);
        ControlFlow::Continue(())
    }

    /// As in Go, `${{- ` removes the white space before an expression, and ` -}}` that after it.
    fn trim_around(&mut self, expression: &str) {
        if expression.starts_with("- ") {
            self.out.trim_end();
        }
        if expression.ends_with(" -}}") {
            let white_space = self.take(self.rest.len() - self.rest.trim_start().len());
            self.out.skip_file_text(white_space);
        }
    }

    /// Skips past the next `}}` of the line, or else to the end of the line.
    fn skip_invalid_expression(&mut self) {
        // A line may have many expressions, so do not search its end first.
        let rest = self.rest;
        let end = rest
            .match_indices(['}', '\n'])
            .find_map(|(at, sign)| match sign {
                "\n" => Some(at),
                _ => rest[at..].starts_with(CLOSE).then_some(at + CLOSE.len()),
            });
        self.take(end.unwrap_or(rest.len()));
    }

    fn finish(mut self, problems: &mut DeckProblems) -> ExpandedText {
        self.out.push_file_text(self.rest);
        // A placeholder may cause further errors in its line, which would only confuse the user.
        problems.mute(self.failed_lines);
        ExpandedText {
            text: self.out.text,
            lines: self.out.lines,
            expression_lines: self.expression_lines,
        }
    }

    /// Copies the next `length` bytes of the file to the output.
    fn copy(&mut self, length: usize) {
        let text = self.take(length);
        self.out.push_file_text(text);
    }

    /// Consumes the next `length` bytes of the file.
    fn take(&mut self, length: usize) -> &'a str {
        let (text, rest) = self.rest.split_at(length);
        self.rest = rest;
        text
    }
}

fn first_line(text: &str) -> &str {
    text.split('\n').next().unwrap_or_default()
}

/// The expanded text so far.
struct Output {
    text: String,
    /// The line of the file for each line of `text`.
    lines: Vec<u32>,
    /// The current line of the file.
    line: u32,
    /// Whether the current line has only white space so far.
    is_line_blank: bool,
}

impl Output {
    /// Whether the output would end in a comment line if `text` were appended.
    fn ends_in_comment(&self, text: &str) -> bool {
        self.last_line(text)
            .is_some_and(|line| line.starts_with('#'))
    }

    /// The last line of `text` without its indentation; `None` if that line's first
    /// visible character is in the output already.
    fn last_line<'a>(&self, text: &'a str) -> Option<&'a str> {
        match text.rsplit_once('\n') {
            Some((_, line)) => Some(line.trim_start()),
            None if self.is_line_blank => Some(text.trim_start()),
            None => None,
        }
    }

    /// Appends text of the file.
    fn push_file_text(&mut self, text: &str) {
        self.is_line_blank = self.last_line(text) == Some("");
        self.text.push_str(text);
        for _ in text.matches('\n') {
            self.line += 1;
            self.lines.push(self.line);
        }
    }

    /// Appends the value of an expression. All its lines belong to the current line of the file.
    fn push_value(&mut self, value: &str) {
        self.is_line_blank = false;
        self.text.push_str(value);
        self.lines.extend(value.matches('\n').map(|_| self.line));
    }

    /// Drops text of the file, but counts its lines.
    fn skip_file_text(&mut self, text: &str) {
        self.line += u32::try_from(text.matches('\n').count()).unwrap_or_default();
    }

    /// Removes the white space at the end, as `${{- ` asks for.
    fn trim_end(&mut self) {
        let kept = self.text.trim_end().len();
        let lines = self.text[kept..].matches('\n').count();
        self.text.truncate(kept);
        self.lines.truncate(self.lines.len() - lines);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn env(name: &str) -> Option<String> {
        Some(match name {
            "DECK_KEY" => "secret".to_owned(),
            "DECK_LINES" => "one\r\ntwo\n".to_owned(),
            "DECK_LONG" => "x".repeat(MAX_INSERTED / 2 + 1),
            _ => return None,
        })
    }

    fn render_for_test(text: &str) -> (ExpandedText, Vec<(usize, String)>) {
        let mut problems = DeckProblems::new(["f"].into_iter());
        let rendered = render(0, text.to_owned(), &env, &mut problems);
        let found = problems
            .into_sorted()
            .into_iter()
            .map(|p| (p.place.line, p.message))
            .collect();
        (rendered, found)
    }

    #[test]
    fn values_are_inserted_before_yaml_is_parsed() {
        for (text, expected) in [
            ("no template }} $ {{", "no template }} $ {{"),
            ("k: '${{ env \"DECK_KEY\" }}'\n", "k: 'secret'\n"),
            (
                "k: |\n  ${{ env \"DECK_LINES\" | indent 2 }}\nb: 1",
                "k: |\n  one\n  two\n  \nb: 1",
            ),
            (
                "a ${{ env `DECK_KEY` }}${{env \"DECK_KEY\"}} b",
                "a secretsecret b",
            ),
            ("a \n ${{- env \"DECK_KEY\" -}} \n b", "asecretb"),
            (
                "  # ${{ env \"UNSET\" }}\n#${{\nk: ${{ env \"DECK_KEY\" }}",
                "  # ${{ env \"UNSET\" }}\n#${{\nk: secret",
            ),
            ("${{ \"#\" }} ${{ env \"DECK_KEY\" }}", "# secret"),
        ] {
            let (rendered, problems) = render_for_test(text);
            assert_eq!(rendered.text, expected, "{text}");
            assert_eq!(problems, [], "{text}");
        }
    }

    #[test]
    fn lines_are_those_of_the_file() {
        let (rendered, _) = render_for_test(
            "a: 1\nb: |\n  ${{ env \"DECK_LINES\" }}\nc: ${{- env \"DECK_KEY\" -}} \n\nd: 1\n",
        );
        let lines = rendered
            .text
            .lines()
            .enumerate()
            .map(|(at, line)| (line, rendered.line(at + 1)));
        let expected = [
            ("a: 1", 1),
            ("b: |", 2),
            ("  one", 3),
            ("two", 3),
            ("", 3),
            ("c:secretd: 1", 4),
        ];
        assert_eq!(lines.collect::<Vec<_>>(), expected);
        assert!(rendered.has_expression(3));
        assert!(!rendered.has_expression(2));
    }

    #[test]
    fn every_bad_expression_is_reported_with_its_line() {
        let (rendered, problems) =
            render_for_test("a: ${{ env \"DECK_NO\" }}\nb: ${{ nope\nc: ${{ env \"DECK_KEY\" }}");
        assert_eq!(rendered.text, "a: 0\nb: 0\nc: secret");
        let expected = [
            (1, "the environment variable DECK_NO is not set".to_owned()),
            (2, "an expression has no closing }}".to_owned()),
        ];
        assert_eq!(problems, expected);
    }

    #[test]
    fn values_cannot_grow_without_limit() {
        let (_, problems) = render_for_test(&"${{ env \"DECK_LONG\" }}".repeat(9));
        assert_eq!(problems.len(), 1);
    }
}
