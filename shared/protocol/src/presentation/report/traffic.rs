//! Words what the leader saw when it watched the clients' requests during a change.
//!
//! The leader sends this twice for each watch: as one sentence with everything, and as notes with
//! only the figures and findings that a brief report needs.

use super::{Mark, ReportDetail, ReportLine};
use crate::plural;
use crate::proto::v1::TrafficNotesView;
use crate::traffic_notes::TrafficVerdict;

/// A brief report lists the `notes`. A full report shows the `sentence` instead, and so does a
/// brief one without notes, which old records lack.
pub(super) fn list_lines(
    sentence: &str,
    notes: Option<&TrafficNotesView>,
    detail: ReportDetail,
) -> Vec<ReportLine> {
    let line = |mark: Mark, text: &str| ReportLine::new(mark, format!("traffic: {text}"));
    let notes = match notes {
        Some(notes) if detail == ReportDetail::Brief => notes,
        _ if sentence.is_empty() => return Vec::new(),
        _ => return vec![line(Mark::Remark, sentence)],
    };
    let mut lines = Vec::new();
    for (mark, texts) in [
        (Mark::Remark, &notes.remarks),
        (Mark::Gap, &notes.gaps),
        (Mark::Warning, &notes.warnings),
    ] {
        lines.extend(texts.iter().map(|text| line(mark, text)));
    }
    lines
}

/// Sums up the watches of all plugins and configurations of a change, as in `12 requests on 3/4
/// routes, no errors`. `None` without requests.
pub(super) fn summarize(watches: &[&TrafficNotesView]) -> Option<String> {
    let with_requests = || watches.iter().filter(|notes| notes.requests > 0);
    // Several plugins may have seen the same requests, so a sum could claim too many.
    let busiest = with_requests().max_by_key(|notes| notes.requests)?;
    let mut text = plural::count(busiest.requests, "request");
    // Mention routes only if some had no request.
    if let Some(notes) = with_requests().find(|notes| notes.visited_routes < notes.routes) {
        text += &format!(" on {}/{} routes", notes.visited_routes, notes.routes);
    }

    // Claim only what every watch supports. In order: `Unknown`, "no Lua errors", "no errors".
    let weakest_verdict = with_requests()
        .map(|notes| TrafficVerdict::parse(&notes.verdict).unwrap_or(TrafficVerdict::Unknown))
        .min()?;
    let has_warnings = watches.iter().any(|notes| !notes.warnings.is_empty());
    if weakest_verdict != TrafficVerdict::Unknown && !has_warnings {
        text += &format!(", {weakest_verdict}");
    }
    Some(text)
}
