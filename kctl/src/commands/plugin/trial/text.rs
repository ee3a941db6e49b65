//! Formats the report of a trial for a terminal. Pure.

use kctl_shared::plural;
use kctl_shared::proto::v1::RehearsalView;
use kctl_shared::rehearsal_text::{
    PROMPT, describe_lines_run, describe_outcome, describe_warnings, list_findings_of,
};

use super::log::LogLine;
use super::report::{Content, Report, RequestReport};
use crate::global_flags::Format;

/// Kong adds these to every message, so only `-o wide` shows them.
const ROUTINE_HEADERS: &str = "\
    connection content-length date host server transfer-encoding via x-forwarded-for \
    x-forwarded-host x-forwarded-path x-forwarded-port x-forwarded-prefix x-forwarded-proto \
    x-kong-proxy-latency x-kong-request-id x-kong-response-latency x-kong-upstream-latency \
    x-real-ip";
/// Limits for one block, such as an answer. `-o wide` has none.
const MAX_LINES: usize = 30;
const MAX_LINE_CHARS: usize = 300;

pub fn render(report: &Report, format: Format) -> String {
    let mut page = Page {
        text: String::new(),
        is_wide: format == Format::Wide,
    };
    if !report.start_log.is_empty() {
        page.add_line("At the start");
        page.add_log(&report.start_log);
    }
    for request in &report.requests {
        page.add_request(request);
    }
    let comparison = report.comparison.as_ref().map(RehearsalView::from);
    if let Some(comparison) = &comparison {
        page.add_comparison(comparison);
    }
    page.add_summary(report, comparison.as_ref());
    page.text
}

/// Keeps a plugin's text from controlling the terminal.
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_control() && character != '\t' {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// The end of the last line, such as `no errors; ran 2 of 3 changed lines`.
fn describe_success(report: &Report, comparison: Option<&RehearsalView>) -> String {
    let errors = match describe_warnings(comparison) {
        Some(warnings) => format!("but {warnings}"),
        None if report.has_accepted_problems => "with accepted problems".to_owned(),
        None => "no errors".to_owned(),
    };
    match describe_lines_run(comparison) {
        Some(share) => format!("{errors}; {share}"),
        None => errors,
    }
}

struct Page {
    text: String,
    is_wide: bool,
}

impl Page {
    fn add_request(&mut self, request: &RequestReport) {
        let symbol = if request.problems.is_empty() {
            '✔'
        } else {
            '✖'
        };
        let status = match &request.response {
            Some(response) => response.status.to_string(),
            None => "no answer".into(),
        };
        self.add_line(&format!(
            "{symbol} {} {} → {status}",
            request.method, request.path
        ));

        let upstream = match &request.upstream {
            Some(upstream) => format!(
                "{} {}{}\n{}",
                upstream.method,
                upstream.address,
                upstream.path,
                self.format_content(&upstream.content)
            ),
            None => "not reached".into(),
        };
        self.add_block("upstream", &upstream);
        if let Some(response) = &request.response {
            self.add_block("answer", &self.format_content(&response.content));
        }
        self.add_log(&request.log);
    }

    fn format_content(&self, content: &Content) -> String {
        let mut text = String::new();
        for (name, values) in &content.headers {
            let is_routine = ROUTINE_HEADERS.split(' ').any(|routine| routine == name);
            if self.is_wide || !is_routine {
                text.extend(values.iter().map(|value| format!("{name}: {value}\n")));
            }
        }
        text + &content.body
    }

    fn add_log(&mut self, log: &[LogLine]) {
        let format_line = |line: &LogLine| match line.place.as_str() {
            "" => format!("[{}] {}\n", line.level, line.message),
            place => format!("[{}] {place}: {}\n", line.level, line.message),
        };
        self.add_block("log", &String::from_iter(log.iter().map(format_line)));
    }

    fn add_comparison(&mut self, comparison: &RehearsalView) {
        let outcome = describe_outcome(comparison);
        self.add_line(&format!("Compared with the other release: {outcome}."));
        for finding in list_findings_of(comparison) {
            self.add_line(&format!("  {}", finding.text));
            if !finding.command.is_empty() {
                self.add_line(&format!("    {PROMPT}{}", finding.command));
            }
        }
    }

    fn add_summary(&mut self, report: &Report, comparison: Option<&RehearsalView>) {
        for warning in &report.warnings {
            self.add_line(&format!("▲ {warning}"));
        }
        // The first problem follows as the command's error.
        for problem in report.problems.iter().skip(1) {
            self.add_line(&format!("✖ {}", problem.message));
        }
        if report.problems.is_empty() {
            let stand_in = if report.stand_in {
                "the stand-in for "
            } else {
                ""
            };
            let result = describe_success(report, comparison);
            self.add_line(&format!(
                "✔ {} {} on {stand_in}Kong {}: {}, {result}",
                report.plugin,
                report.version,
                report.kong_version,
                plural::count(report.requests.len(), "request")
            ));
        }
    }

    /// Adds indented lines, with `label` before the first.
    fn add_block(&mut self, label: &str, text: &str) {
        for (index, line) in text.lines().enumerate() {
            let label = if index == 0 { label } else { "" };
            if index == MAX_LINES && !self.is_wide {
                return self.add_line(&format!("  {label:10}… (-o wide shows the rest)"));
            }
            let line = match line.char_indices().nth(MAX_LINE_CHARS) {
                Some((end, _)) if !self.is_wide => format!("{}…", &line[..end]),
                _ => line.to_owned(),
            };
            self.add_line(&format!("  {label:10}{line}"));
        }
    }

    fn add_line(&mut self, line: &str) {
        self.text += &escape(line);
        self.text.push('\n');
    }
}
