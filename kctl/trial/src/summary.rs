//! Words the last line of a trial that has not failed. Pure.

use kctl_protocol::plural;
use kctl_protocol::proto::v1::RehearsalView;
use kctl_protocol::rehearsal_text::{describe_outcome, describe_warnings};

use crate::report::TrialReport;

/// Such as `✔ gate 1.0.0 on Kong 3.9.1: 2 requests, no errors`.
pub fn describe_success(report: &TrialReport, comparison: Option<&RehearsalView>) -> String {
    // With `--against`, `untested` says why a lack of differences means little, such as "no changed
    // line ran".
    let is_untested = comparison
        .is_some_and(|result| result.differences.is_empty() && !result.untested.is_empty());
    let symbol = if report.plugins.iter().all(|plugin| plugin.reached) && !is_untested {
        '✔'
    } else {
        '▲'
    };
    let releases = report
        .plugins
        .iter()
        .map(|plugin| format!("{} {}", plugin.name, plugin.version));
    let stand_in = if report.stand_in {
        "the stand-in for "
    } else {
        ""
    };
    let mut result = match list_caveats(report, comparison).as_slice() {
        [] if report.has_accepted_problems => describe_accepted_problems(report).to_owned(),
        [] => "no errors".to_owned(),
        caveats => format!("but {}", caveats.join(", and ")),
    };
    if let Some(comparison) = comparison {
        result += &format!("; {}", describe_outcome(comparison));
    }
    format!(
        "{symbol} {} on {stand_in}Kong {}: {}, {result}",
        Vec::from_iter(releases).join(", "),
        report.kong_version,
        plural::count(count_requests(report), "request")
    )
}

fn count_requests(report: &TrialReport) -> usize {
    match &report.saved_comparison {
        Some(saved) => saved.result.requests,
        None => report.requests.len(),
    }
}

fn describe_accepted_problems(report: &TrialReport) -> &'static str {
    match &report.saved_comparison {
        // `intended.findings` is `--accept rehearsal`. Without it, the file has excused them.
        Some(saved) if saved.result.differences.is_empty() && !saved.intended.findings => {
            "with the same problems as the saved file"
        }
        _ => "with accepted problems",
    }
}

/// The reasons why "no errors" would promise too much.
fn list_caveats(report: &TrialReport, comparison: Option<&RehearsalView>) -> Vec<String> {
    let mut caveats = Vec::from_iter(describe_warnings(comparison));
    for plugin in report.plugins.iter().filter(|plugin| !plugin.reached) {
        caveats.push(format!("no request reached {}", plugin.name));
    }
    // kctl makes up further requests, such as with other headers. Their errors only warn.
    if !report.invented_errors.is_empty() {
        let errors = plural::count(report.invented_errors.len(), "error");
        caveats.push(format!(
            "invented requests show {errors} (to fail, add --strict)"
        ));
    }
    if !report.lint_warnings.is_empty() {
        let warnings = plural::count(report.lint_warnings.len(), "warning");
        caveats.push(format!("the linter has {warnings}"));
    }
    caveats
}
