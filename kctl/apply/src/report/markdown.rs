//! A plan as a comment on a pull request.
//!
//! All text of users stands in a code block or span, where it can neither link, mention people nor
//! embed HTML. The fence is longer than any run of backticks inside.

use kctl_client::output::{join_lines, replace_controls};
use kctl_protocol::plural;
use kctl_protocol::report::{Mark, ReportLine};
use kctl_protocol::text::abbreviate;

use super::DiffOutput;

/// GitHub takes 65,536 characters in a comment. The fences need some of them.
const MAX_BYTES: usize = 60_000;
const MAX_LINE_CHARS: usize = 1_000;
const MIN_FENCE_CHARS: usize = 3;

pub fn render(plan: &DiffOutput) -> String {
    let mut report = plan.to_report();
    let title = if plan.has_failed_rehearsal() {
        "✖ the rehearsal did not pass".to_owned()
    } else if !plan.problems.is_empty() {
        format!("✖ {}", plural::count(plan.problems.len(), "problem"))
    } else {
        // A plan without problems has exactly one result, its summary.
        let ReportLine { mark, text, .. } = report.results.remove(0);
        let sign = if mark == Mark::Warning { "▲ " } else { "" };
        format!("{sign}{}", to_code_span(&text))
    };

    let mut lines: Vec<_> = plan
        .warnings
        .iter()
        .map(|text| ReportLine::new(Mark::Warning, text))
        .collect();
    lines.extend(report.lines.into_iter().chain(report.results));
    // The end of a long plan is cut off, so move failures, warnings and untested spots to the
    // front. Half the limit leaves a margin, because this only estimates the size of the code
    // block.
    let estimated_bytes: usize = lines.iter().map(|line| line.to_string().len()).sum();
    if estimated_bytes > MAX_BYTES / 2 {
        lines.sort_by_key(|line| !matches!(line.mark, Mark::Failure | Mark::Warning | Mark::Gap));
    }
    // The rows get no indent, because a `diff` block colours a line by its leading `+` or `-`.
    let rows = lines
        .iter()
        .flat_map(ReportLine::to_rows)
        .chain(report.next);
    format!("**kctl plan:** {title}\n{}", to_code_block(rows.collect()))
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
