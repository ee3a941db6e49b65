//! Formats the findings of `kctl doctor` as text: each with its code, its details and its fix.

use kctl_client::output::prefix_lines;
use kctl_doctor::{DoctorFinding, DoctorNote, Repair, Severity};
use kctl_protocol::attention::join_names;

/// Column of the code; a longer message moves it to the right.
const CODE_COLUMN: usize = 72;

pub fn render_findings(findings: &[DoctorFinding]) -> String {
    findings.iter().map(render_finding).collect()
}

/// A note names a check that kctl cannot make, and the settings that would allow it.
pub fn render_notes(notes: &[DoctorNote]) -> String {
    notes.iter().map(render_note).collect()
}

fn render_note(note: &DoctorNote) -> String {
    let headline = if note.nodes.is_empty() {
        note.message.clone()
    } else {
        format!("{}: {}", join_names(&note.nodes), note.message)
    };
    format!(
        "– {headline:<CODE_COLUMN$}  {}\n    fix: {}\n{}{}",
        note.code,
        note.fix,
        prefix_lines("      ", &note.settings),
        prefix_lines("    ", &note.details)
    )
}

fn render_finding(finding: &DoctorFinding) -> String {
    let mark = match finding.severity {
        Severity::Error => "×",
        Severity::Warning => "⚠",
    };
    let node = finding
        .node
        .as_ref()
        .map(|node| format!("{node}: "))
        .unwrap_or_default();
    let mut out = format!(
        "{mark} {:<CODE_COLUMN$}  {}\n",
        format!("{node}{}", finding.message),
        finding.code
    );
    out.push_str(&prefix_lines("    ", &finding.details));
    if let Some(kong_message) = &finding.kong_says {
        out.push_str(&format!("    Kong said: \"{kong_message}\"\n"));
    }
    out.push_str(&prefix_lines("    follows from ", &finding.follows));
    if !finding.fix.is_empty() {
        // `asks` marks a repair that needs the user's consent.
        let automatic_fix = match (finding.can_fix, finding.asks, &finding.repair) {
            (false, ..) => "",
            (true, _, Some(Repair::Migrate)) => "        [--fix --migrations does it]",
            (true, false, _) => "        [--fix does it]",
            (true, true, _) => "        [--fix --yes does it]",
        };
        out.push_str(&format!("    fix: {}{automatic_fix}\n", finding.fix));
    }
    out
}
