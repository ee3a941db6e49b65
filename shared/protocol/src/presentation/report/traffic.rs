//! Words what the watches of a change have seen.

use super::{Mark, ReportDetail, ReportLine};
use crate::plural;
use crate::proto::v1::TrafficNotesView;
use crate::traffic_notes::TrafficVerdict;

/// `sentence` has everything. It stands in for the `notes`, which an older leader does not send.
pub(super) fn list_lines(
    sentence: &str,
    notes: Option<&TrafficNotesView>,
    detail: ReportDetail,
) -> Vec<ReportLine> {
    let line = |mark: Mark, text: &str| ReportLine::new(mark, format!("traffic: {text}"));
    let (Some(notes), ReportDetail::Brief) = (notes, detail) else {
        return Vec::from_iter((!sentence.is_empty()).then(|| line(Mark::Remark, sentence)));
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

/// Such as `12 requests on 3/4 routes, no errors`; `None` without requests.
pub(super) fn summarize(watches: &[&TrafficNotesView]) -> Option<String> {
    let seen = || watches.iter().filter(|notes| notes.requests > 0);
    // Several plugins may have seen the same requests, so a sum could claim too many.
    let busiest = seen().max_by_key(|notes| notes.requests)?;
    let mut text = plural::count(busiest.requests, "request");
    if let Some(notes) = seen().find(|notes| notes.visited_routes < notes.routes) {
        text += &format!(" on {}/{} routes", notes.visited_routes, notes.routes);
    }

    let has_warnings = watches.iter().any(|notes| !notes.warnings.is_empty());
    let verdict = seen()
        .map(|notes| TrafficVerdict::parse(&notes.verdict))
        .min()?;
    match verdict.unwrap_or_default() {
        TrafficVerdict::Unknown => Some(text),
        _ if has_warnings => Some(text),
        verdict => Some(format!("{text}, {verdict}")),
    }
}
