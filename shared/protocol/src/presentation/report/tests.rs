use super::ReportDetail;
use super::change::{Achievement, name_outcome};
use super::status::list_causes;
use crate::proto::v1::{AttentionView, ChangeView, OperationView, SuggestedUndo, TrafficNotesView};

fn build_problem(code: &str, fix: &str, undo: Option<u32>) -> AttentionView {
    AttentionView {
        severity: "error".into(),
        code: code.into(),
        fix: fix.into(),
        undo: undo.map(|id| SuggestedUndo {
            id,
            ..SuggestedUndo::default()
        }),
        ..AttentionView::default()
    }
}

fn build_upgrade(notes: Option<TrafficNotesView>) -> OperationView {
    OperationView {
        id: "op-1".into(),
        kind: "upgrade".into(),
        plugins: vec!["gate".into()],
        previous_version: "1.0.0".into(),
        version: "1.1.0".into(),
        change: 7,
        checked: "the whole sentence".into(),
        traffic_notes: notes,
        ..OperationView::default()
    }
}

fn render(operations: Vec<OperationView>, detail: ReportDetail) -> String {
    let done = Achievement {
        operations,
        ..Achievement::default()
    };
    done.to_report(detail).to_rows().join("\n")
}

fn build_quiet_notes() -> TrafficNotesView {
    TrafficNotesView {
        requests: 12,
        routes: 4,
        visited_routes: 3,
        verdict: "no errors".into(),
        ..TrafficNotesView::default()
    }
}

#[test]
fn a_result_names_the_routes_without_requests() {
    let text = render(
        vec![build_upgrade(Some(build_quiet_notes()))],
        ReportDetail::Brief,
    );

    assert!(
        text.ends_with("; 12 requests on 3/4 routes, no errors"),
        "{text}"
    );
}

#[test]
fn a_warning_of_one_plugin_takes_no_errors_out_of_the_result() {
    let warned = TrafficNotesView {
        warnings: vec!["3 timer errors".into()],
        ..TrafficNotesView::default()
    };
    let operations = [build_quiet_notes(), warned].map(|notes| build_upgrade(Some(notes)));
    let text = render(operations.into(), ReportDetail::Brief);

    assert!(text.contains("▲ gate: traffic: 3 timer errors"), "{text}");
    assert!(!text.contains("no errors"), "{text}");
}

#[test]
fn the_whole_sentence_stands_in_for_the_notes_of_an_older_leader() {
    assert!(render(vec![build_upgrade(None)], ReportDetail::Brief).contains("the whole sentence"));
}

#[test]
fn problems_with_one_way_back_are_one_cause() {
    let mut paused = build_problem(
        "OPERATION_WAITING",
        "kctl operation promote 7, or roll back: kctl undo 7",
        None,
    );
    paused.severity = "warning".into();
    let problems = [
        build_problem("PLUGIN_THROWS", "kctl undo 3", Some(3)),
        build_problem("ERRORS_ROSE", "kctl undo 3", Some(3)),
        build_problem("ERRORS_ROSE", "kctl undo 2", Some(2)),
        build_problem("KONG_DOWN", "start it", None),
        build_problem("KONG_DOWN", "start it", None),
        build_problem("PLUGIN_THROWS", "kctl undo 7", Some(7)),
        paused,
    ];
    let operations = [build_upgrade(None)];
    let causes = list_causes(&problems, &operations);

    let symptoms = causes.iter().map(|cause| cause.symptoms.len());
    assert_eq!(Vec::from_iter(symptoms), [1, 0, 0, 0, 1]);
}

#[test]
fn a_blamed_change_is_suspected() {
    let change = ChangeView {
        id: 3,
        outcome: "succeeded".into(),
        ..ChangeView::default()
    };
    let problems = [build_problem("PLUGIN_THROWS", "kctl undo 3", Some(3))];

    assert_eq!(name_outcome(&change, &problems).1, "suspected");
    assert_eq!(name_outcome(&change, &[]).1, "succeeded");
}
