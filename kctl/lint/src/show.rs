//! Formats reports for people and as SARIF 2.1.0.

use kctl_protocol::plural;
use serde_json::{Value, json};

use super::report::{LintFinding, LintReport, Verdict};
use super::rules::{self, Severity};

/// Lists the findings, each with what to do. Notes are only counted, unless `show_notes` is set.
pub fn render_text(reports: &[LintReport], show_notes: bool) -> String {
    let mut out = String::new();
    for report in reports {
        out.push_str(&render_heading(report));
        let mut hidden_notes = 0;
        for finding in &report.findings {
            if show_notes || finding.severity > Severity::Note {
                out.push_str(&render_finding(finding));
            } else {
                hidden_notes += 1;
            }
        }
        if hidden_notes > 0 {
            let notes = plural::count(hidden_notes, "note");
            out.push_str(&format!("  {notes} more with --notes\n"));
        }
    }
    out
}

/// The verdict, with the modules that a node must have for the plugin to load.
fn render_heading(report: &LintReport) -> String {
    let mark = match report.verdict {
        Verdict::Refused => '✖',
        Verdict::Uncertain | Verdict::Unchecked => '?',
        _ => '✔',
    };
    let name = match (report.plugin.as_str(), report.version.as_str()) {
        ("", _) => String::new(),
        (name, "") => format!(" {name}"),
        (name, version) => format!(" {name} {version}"),
    };
    let errors = plural::count(report.errors, "error");
    let warnings = plural::count(report.warnings, "warning");
    let kong = &report.kong;
    let mut heading = format!("{mark} lint {name}   {errors}, {warnings}   (Kong {kong})\n");
    if report.verdict == Verdict::LoadsWithNeeds {
        let modules = report.needs.join(", ");
        heading.push_str(&format!("  loads only on nodes that have {modules}\n"));
    }
    heading
}

fn render_finding(finding: &LintFinding) -> String {
    let place = format_location(&finding.file, finding.line as usize);
    // Lua's own message may begin with the same place.
    let message = finding
        .message
        .strip_prefix(&place)
        .unwrap_or(&finding.message)
        .replace('\n', "\n    ");
    let help = if finding.help.is_empty() {
        String::new()
    } else {
        format!("   {}", finding.help)
    };
    format!(
        "  {} {place}{message}\n    {}{help}\n",
        finding.severity.as_str(),
        finding.rule
    )
}

/// A SARIF document with the findings of all plugins in one `run`.
pub fn render_sarif(reports: &[LintReport]) -> Value {
    let results = reports
        .iter()
        .flat_map(|r| r.findings.iter().map(|f| to_sarif_result(f, &r.plugin)));
    let results: Vec<Value> = results.collect();
    let rule_descriptions = rules::RULES
        .iter()
        .filter_map(|rule| Some((rule, rule.code.entry()?)))
        .map(|(rule, entry)| {
            json!({
                "id": rule.code,
                "shortDescription": { "text": entry.means },
                "fullDescription": { "text": entry.why },
                "help": { "text": entry.todo },
                "defaultConfiguration": { "level": rule.severity.as_str() },
            })
        });
    json!({
        "$schema": "https://json.schemastore.org/sarif-2.1.0.json",
        "version": "2.1.0",
        "runs": [{
            "tool": { "driver": {
                "name": "kctl plugin lint",
                "version": env!("CARGO_PKG_VERSION"),
                "rules": rule_descriptions.collect::<Vec<_>>(),
            }},
            "results": results,
            "columnKind": "utf16CodeUnits",
        }],
    })
}

fn to_sarif_result(finding: &LintFinding, plugin: &str) -> Value {
    let text = if finding.help.is_empty() {
        finding.message.clone()
    } else {
        format!("{}. To do: {}.", finding.message, finding.help)
    };
    let mut result = json!({
        "ruleId": finding.rule,
        "level": finding.severity.as_str(),
        "message": { "text": text },
        "properties": { "plugin": plugin },
    });
    if !finding.file.is_empty() {
        let mut place = json!({ "artifactLocation": { "uri": to_uri(&finding.file) } });
        if finding.line > 0 {
            place["region"] = json!({ "startLine": finding.line });
        }
        result["locations"] = json!([{ "physicalLocation": place }]);
    }
    result
}

/// A relative path as a URI reference.
fn to_uri(path: &str) -> String {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
    path.bytes()
        .map(|byte| {
            if is_unreserved(byte) {
                char::from(byte).to_string()
            } else {
                format!("%{byte:02X}")
            }
        })
        .collect()
}

/// `FILE:LINE: ` before a message, as far as they are known.
pub fn format_location(file: &str, line: usize) -> String {
    match (file, line) {
        ("", _) => String::new(),
        (file, 0) => format!("{file}: "),
        (file, line) => format!("{file}:{line}: "),
    }
}
