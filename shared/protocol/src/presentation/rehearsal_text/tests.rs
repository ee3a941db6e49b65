//! Tests what people read of a report.

use super::{
    advise_on_failures, describe_outcome, describe_rehearsed_change, describe_warnings,
    list_findings,
};
use crate::proto::v1::{OperationView, RehearsalView};
use crate::rehearsal::{
    ChangedLines, Difference, DifferenceKind, LineRange, RehearsalReport, Severity,
};
use crate::report::{Mark, ReportDetail, ReportLine};

fn build_range(file: &str, first: u32, last: u32) -> LineRange {
    LineRange {
        file: file.into(),
        first,
        last,
        count: last - first + 1,
        is_removed: false,
        is_beyond_probes: false,
    }
}

fn build_report() -> RehearsalReport {
    let error = Difference {
        severity: Severity::Warning,
        kind: DifferenceKind::Error,
        place: "route pay".into(),
        request: "GET".into(),
        change: "404 → 500".into(),
        repeats: 0,
        assumptions: vec!["the upstream answers 404".into()],
        command: "curl localhost:8000/pay".into(),
    };
    let not_run = vec![
        build_range("handler.lua", 12, 14),
        build_range("handler.lua", 30, 30),
        build_range("migrations/001.lua", 7, 7),
    ];
    RehearsalReport {
        differences: vec![error],
        changed_lines: Some(ChangedLines {
            total: 17,
            ran: 10,
            not_run,
        }),
        is_cut_short: true,
        ..RehearsalReport::default()
    }
}

fn render_findings(report: &RehearsalReport) -> Vec<String> {
    let findings = list_findings(&RehearsalView::from(report), ReportDetail::Full);
    findings.iter().map(ToString::to_string).collect()
}

#[test]
fn findings_have_assumptions_commands_and_the_lines_that_did_not_run() {
    assert_eq!(
        render_findings(&build_report()),
        [
            "▲ route pay, GET: 404 → 500, if the upstream answers 404\n    \
             $ curl localhost:8000/pay",
            "– changed lines not run: handler.lua:12-14, 30; \
             if a request reaches them, add it with --probe",
            "– changed lines not run: migrations/001.lua:7; no request through the proxy runs them",
            "– and 2 more changed lines not run",
        ]
    );
}

#[test]
fn the_outcome_names_errors_lines_and_an_early_end() {
    assert_eq!(
        describe_outcome(&RehearsalView::from(&build_report())),
        "1 difference (▲ 1 error), route pay: 404 → 500; ran 10 of 17 changed lines; \
         cut short by its time limit"
    );
}

#[test]
fn no_differences_never_stands_alone() {
    for (changed_lines, share) in [
        (None, "changed lines were not measured"),
        (Some(ChangedLines::default()), "no line of code changed"),
    ] {
        let report = RehearsalReport {
            changed_lines,
            ..RehearsalReport::default()
        };
        let outcome = describe_outcome(&RehearsalView::from(&report));
        assert_eq!(
            outcome,
            format!("no differences in what was tested; {share}")
        );
    }
}

#[test]
fn an_error_stands_in_the_headline_and_a_denial_does_not() {
    let mut report = build_report();
    assert_eq!(
        describe_warnings([&RehearsalView::from(&report)]).unwrap(),
        "the rehearsal warns of 1 error, if the upstream answers 404"
    );
    report.differences[0].kind = DifferenceKind::Denied;
    assert_eq!(describe_warnings([&RehearsalView::from(&report)]), None);
}

#[test]
fn a_failure_without_an_effect_to_accept_advises_to_accept_the_rehearsal() {
    let mut report = build_report();
    report.differences[0].severity = Severity::Failure;
    let operations = [OperationView {
        rehearsal: Some(RehearsalView::from(&report)),
        ..OperationView::default()
    }];
    assert!(advise_on_failures(&operations).contains("--accept rehearsal"));
}

#[test]
fn a_change_that_was_not_rehearsed_takes_one_line() {
    let report = RehearsalReport::not_rehearsed(1, "the node is busy");
    assert_eq!(
        describe_rehearsed_change(&RehearsalView::from(&report), &[], ReportDetail::Brief),
        [ReportLine::new(
            Mark::Gap,
            "Not rehearsed, because the node is busy."
        )]
    );
}

#[test]
fn a_change_counts_a_shown_difference_without_repeating_it() {
    let view = RehearsalView::from(&RehearsalReport {
        configurations: 2,
        rehearsed: 1,
        differences: build_report().differences,
        ..RehearsalReport::default()
    });
    assert_eq!(
        describe_rehearsed_change(&view, &view.differences, ReportDetail::Full),
        [ReportLine::new(
            Mark::Remark,
            "Rehearsed 1 of 2 changed configurations: 1 difference (▲ 1 error)."
        )]
    );
}
