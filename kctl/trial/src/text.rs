//! Formats the report of a trial for a terminal. Pure.

use kctl_apply::environment::EnvValues;
use kctl_client::global_flags::OutputFormat;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::RehearsalView;
use kctl_protocol::rehearsal_text::{PROMPT, describe_outcome, list_findings};
use kctl_protocol::report::{ReportDetail, ReportLine};
use kctl_rehearsal::outputs::Channel;

use crate::exchange::{MessageContent, OutputReport, RequestReport};
use crate::lines::FileLines;
use crate::log::LogLine;
use crate::report::TrialReport;
use crate::{gateway, summary};

/// Kong adds these to every message, so only `-o wide` shows them.
const ROUTINE_HEADERS: &str = "\
    connection content-length date host server transfer-encoding via x-forwarded-for \
    x-forwarded-host x-forwarded-path x-forwarded-port x-forwarded-prefix x-forwarded-proto \
    x-kong-proxy-latency x-kong-request-id x-kong-response-latency x-kong-upstream-latency \
    x-real-ip";
/// Limits for one block, such as an answer. `-o wide` has none.
const MAX_LINES: usize = 30;
const MAX_LINE_CHARS: usize = 300;

pub fn render(report: &TrialReport, format: OutputFormat, secrets: &EnvValues) -> String {
    let mut page = Page {
        text: String::new(),
        is_wide: format == OutputFormat::Wide,
        secrets,
    };
    if !report.start_log.is_empty() {
        page.add_line("At the start");
        page.add_log(&report.start_log);
    }
    for request in &report.requests {
        page.add_request(request);
    }
    page.add_exploration(report);
    if let Some(comparison) = &report.saved_comparison {
        for line in comparison.list_lines() {
            page.add_line(&line);
        }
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

/// Such as `   (route shop, GET with a valid key)`. kctl's own route needs no mention.
fn describe_context(request: &RequestReport) -> String {
    let route = request
        .route
        .as_deref()
        .filter(|route| *route != gateway::NAME);
    let mut parts = Vec::from_iter(route.map(|route| format!("route {route}")));
    parts.extend(request.login.clone());
    if parts.is_empty() {
        return String::new();
    }
    format!("   ({})", parts.join(", "))
}

/// One side effect of a plugin, such as `udp 127.0.0.1:8125 requests:1|c`.
fn format_output(output: &OutputReport) -> String {
    let times = format!("({} times)", output.times);
    let text = match (output.channel, output.text.trim_end()) {
        (Channel::Service, "") => "refused".to_owned(),
        (Channel::Wait, seconds) => format!("{seconds} s"),
        (_, text) => text.to_owned(),
    };
    let mut words = vec![output.channel.as_str(), &output.address, &text];
    words.extend((output.times > 1).then_some(times.as_str()));
    words.retain(|word| !word.is_empty());
    words.join(" ") + "\n"
}

/// Counts the further requests that kctl made up, and the lines of Lua that ran: `Added 40 invented
/// requests; ran 12 of 13 lines.`
fn describe_exploration(report: &TrialReport) -> String {
    let requests = plural::count(report.invented_requests, "invented request");
    let sent = match (report.invented_requests, &report.saved_comparison) {
        (0, _) => "No invented requests".to_owned(),
        (_, Some(_)) => format!("Repeated {requests}"),
        (_, None) => format!("Added {requests}"),
    };
    let ran: usize = report.lines.iter().map(|file| file.ran.len()).sum();
    let total: usize = report.lines.iter().map(FileLines::count).sum();
    match total {
        0 => format!("{sent}; lines were not measured."),
        _ => format!("{sent}; ran {ran} of {}.", plural::count(total, "line")),
    }
}

struct Page<'a> {
    text: String,
    is_wide: bool,
    secrets: &'a EnvValues,
}

impl Page<'_> {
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
            "{symbol} {} {} → {status}{}",
            request.method,
            request.path,
            describe_context(request)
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
        self.add_block(
            "outputs",
            &String::from_iter(request.outputs.iter().map(format_output)),
        );
        self.add_log(&request.log);
    }

    fn format_content(&self, content: &MessageContent) -> String {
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

    fn add_exploration(&mut self, report: &TrialReport) {
        self.add_line(&describe_exploration(report));
        for error in &report.invented_errors {
            self.add_line(&format!("  ▲ {error}"));
            if !error.command.is_empty() {
                self.add_line(&format!("    {PROMPT}{}", error.command));
            }
        }
        for file in report.lines.iter().filter(|file| !file.not_run.is_empty()) {
            self.add_line(&format!("  – lines not run: {}", file.describe_not_run()));
        }
    }

    fn add_comparison(&mut self, comparison: &RehearsalView) {
        let outcome = describe_outcome(comparison);
        self.add_line(&format!("Compared with the other release: {outcome}."));
        for row in list_findings(comparison, ReportDetail::Full)
            .iter()
            .flat_map(ReportLine::to_rows)
        {
            self.add_line(&format!("  {row}"));
        }
    }

    fn add_summary(&mut self, report: &TrialReport, comparison: Option<&RehearsalView>) {
        for warning in report.lint_warnings.iter().chain(&report.warnings) {
            self.add_line(&format!("▲ {warning}"));
        }
        // The first problem follows as the command's error.
        for problem in report.problems.iter().skip(1) {
            self.add_line(&format!("✖ {}", problem.message));
        }
        if report.problems.is_empty() {
            self.add_line(&summary::describe_success(report, comparison));
        }
    }

    /// Adds indented lines, with `label` before the first.
    fn add_block(&mut self, label: &str, text: &str) {
        // A secret would not be recognised once its line is shortened.
        let text = self.secrets.mask_text(text);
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
        self.text += &escape(&self.secrets.mask_text(line));
        self.text.push('\n');
    }
}
