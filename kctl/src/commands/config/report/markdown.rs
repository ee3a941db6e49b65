//! A plan as a comment on a pull request.
//!
//! All text of users stands in a code block or span, where it can neither link, mention people nor
//! embed HTML. The fence is longer than any run of backticks inside.

use kctl_shared::plural;
use kctl_shared::rehearsal_text::summarize_change;
use kctl_shared::text::abbreviate;

use super::DiffOutput;
use super::text::join_lines;
use crate::output::replace_controls;

/// GitHub takes 65,536 characters in a comment. The fences need some of them.
const MAX_BYTES: usize = 60_000;
const MAX_LINE_CHARS: usize = 1_000;
const MIN_FENCE_CHARS: usize = 3;

pub fn render(report: &DiffOutput) -> String {
    let title = render_title(report);
    // Warnings and findings come first, so that a long plan does not push them out.
    let mut lines: Vec<String> = report
        .warnings
        .iter()
        .map(|warning| format!("▲ {warning}"))
        .collect();
    lines.extend(report.list_rehearsals());
    lines.extend(report.list_details());
    lines.extend(report.list_notes());
    format!("**kctl plan:** {title}\n{}", to_code_block(lines))
}

fn render_title(report: &DiffOutput) -> String {
    if report.has_failed_rehearsal() {
        return "✖ the rehearsal did not pass".to_owned();
    }
    if !report.problems.is_empty() {
        return format!("✖ {}", plural::count(report.problems.len(), "problem"));
    }
    let mut title = report.summarize();
    if let Some(warning) = report.describe_rehearsal_warnings() {
        title += &format!("; ▲ {}", to_code_span(&warning));
    }
    if let Some(rehearsal) = &report.rehearsal {
        title += &format!(". {}", to_code_span(&summarize_change(rehearsal)));
    }
    title
}

fn to_code_span(text: &str) -> String {
    // A backtick would end the span.
    let text = replace_controls(text).replace('`', "'");
    format!("`{}`", abbreviate(text, MAX_LINE_CHARS))
}

fn to_code_block(lines: Vec<String>) -> String {
    if lines.is_empty() {
        return String::new();
    }
    let mut body = String::new();
    let mut omitted = lines.len();
    for line in lines {
        // This replaces control characters, and adds the line break.
        let line = join_lines(&[abbreviate(line, MAX_LINE_CHARS)]);
        if body.len() + line.len() > MAX_BYTES {
            break;
        }
        body += &line;
        omitted -= 1;
    }

    let longest_run = body
        .split(|c| c != '`')
        .map(str::len)
        .max()
        .unwrap_or_default();
    let fence = "`".repeat((longest_run + 1).max(MIN_FENCE_CHARS));
    let mut text = format!("\n{fence}diff\n{body}{fence}\n");
    if omitted > 0 {
        text += &format!(
            "\n{} left out; `kctl diff` shows all.\n",
            plural::count(omitted, "more line")
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_can_leave_the_code_block() {
        let block = to_code_block(vec!["a\n````\r@all <img>".to_owned()]);
        assert_eq!(
            block,
            "\n`````diff\na\u{fffd}````\u{fffd}@all <img>\n`````\n"
        );
    }

    #[test]
    fn no_text_can_leave_the_code_span() {
        assert_eq!(to_code_span("a`\n@all"), "`a'\u{fffd}@all`");
    }

    #[test]
    fn a_long_plan_fits_into_a_comment() {
        let block = to_code_block(vec!["`".repeat(5_000); 100]);
        assert!(block.len() < 65_536);
        assert!(block.contains("41 more lines left out"));
    }
}
