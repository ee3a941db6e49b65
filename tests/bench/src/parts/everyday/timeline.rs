//! Draws where the time of one command goes, from the spans that members and agents have logged.

use std::fs;
use std::ops::Range;
use std::path::Path;

use jiff::Timestamp;

/// The time that one column of a picture stands for.
const COLUMN_MS: i64 = 125;

/// One logged step, in milliseconds since the command began.
#[derive(Debug, PartialEq, Eq)]
struct Span {
    daemon: String,
    step: String,
    ms: Range<i64>,
}

/// Draws the steps that began during `command`. `log_dir` has one log for each daemon.
pub fn draw(log_dir: &Path, command: &Range<Timestamp>) -> String {
    let length_ms = command.end.as_millisecond() - command.start.as_millisecond();
    let mut spans = Vec::new();
    for entry in fs::read_dir(log_dir).unwrap() {
        let path = entry.unwrap().path();
        let file_stem = path.file_stem().unwrap().to_string_lossy();
        let daemon = file_stem.trim_start_matches("agent-");
        let log = fs::read_to_string(&path).unwrap();
        let lines = log.lines();
        spans.extend(lines.filter_map(|line| parse_span(daemon, line, command.start)));
    }
    spans.retain(|span| (0..length_ms).contains(&span.ms.start));
    spans.sort_by_key(|span| (span.ms.start, -span.ms.end));

    let whole = Span {
        daemon: "command".to_owned(),
        step: String::new(),
        ms: 0..length_ms,
    };
    [whole].iter().chain(&spans).map(draw_row).collect()
}

/// Reads the fields of a line such as `TIME  INFO timeline: ms=512 step="reload"`.
fn parse_span(daemon: &str, line: &str, origin: Timestamp) -> Option<Span> {
    let (head, fields) = line.split_once(" timeline: ms=")?;
    let (length_ms, step) = fields.split_once(" step=")?;
    let ended_at: Timestamp = head.split(' ').next()?.parse().ok()?;
    let end_ms = ended_at.as_millisecond() - origin.as_millisecond();
    Some(Span {
        daemon: daemon.to_owned(),
        step: step.trim_matches('"').to_owned(),
        ms: end_ms - length_ms.parse::<i64>().ok()?..end_ms,
    })
}

fn draw_row(span: &Span) -> String {
    let Span { daemon, step, ms } = span;
    let column = |ms: i64| ((ms + COLUMN_MS / 2) / COLUMN_MS) as usize;
    let indent = " ".repeat(column(ms.start));
    let bar = "█".repeat((column(ms.end) - column(ms.start)).max(1));
    let seconds = (ms.end - ms.start) as f64 / 1000.0;
    format!("{daemon:<9}{step:<13}{seconds:>5.2} s  {indent}{bar}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_picture_has_the_steps_of_its_command_in_order() {
        let logs = tempfile::tempdir().unwrap();
        let agent_log = "2026-01-01T00:00:09.900Z  INFO timeline: ms=300 step=\"preflight\"\n\
            2026-01-01T00:00:10.200Z  INFO kctl_node_agent::agent: reload\n\
            2026-01-01T00:00:10.500Z  INFO timeline: ms=250 step=\"reload\"\n";
        let member_log = "2026-01-01T00:00:11Z  INFO timeline: ms=500 step=\"watch\"\n";
        fs::write(logs.path().join("agent-kong-1.log"), agent_log).unwrap();
        fs::write(logs.path().join("member-1.log"), member_log).unwrap();

        let start: Timestamp = "2026-01-01T00:00:10Z".parse().unwrap();
        let end = "2026-01-01T00:00:11Z".parse().unwrap();
        assert_eq!(
            draw(logs.path(), &(start..end)),
            "command                1.00 s  ████████\n\
             kong-1   reload        0.25 s    ██\n\
             member-1 watch         0.50 s      ████\n"
        );
    }
}
