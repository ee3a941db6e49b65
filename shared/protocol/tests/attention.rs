//! The list of problems that `kctl status`, `kctl doctor` and the dashboard show.

use kctl_protocol::attention::{find_problems, list, unmanaged_lua_plugins};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{
    ChangeView, ClusterView, Condition, FoundPluginView, HoldView, MemberView, NodeView,
    OperationView, PluginView, ProblemFacts, StatusView, WaitingOn,
};
use kctl_protocol::spec::Failure;

fn node(id: &str, state: &str, conditions: &[(&str, &str)]) -> NodeView {
    let condition = |(code, message): &(&str, &str)| Condition {
        code: (*code).into(),
        message: (*message).into(),
        facts: None,
    };
    NodeView {
        id: id.into(),
        group: "default".into(),
        state: state.into(),
        kong_version: "3.9.1".into(),
        conditions: conditions.iter().map(condition).collect(),
        ..NodeView::default()
    }
}

#[test]
fn errors_come_before_warnings_and_work_in_progress_is_not_listed() {
    let member = |id, state: &str| MemberView {
        id,
        state: state.into(),
        ..MemberView::default()
    };
    let blocking_wait = WaitingOn {
        node: "b".into(),
        reason: "KONG_DOWN".into(),
        ..WaitingOn::default()
    };
    let work_in_progress = WaitingOn {
        reason: "IN_PROGRESS".into(),
        ..WaitingOn::default()
    };
    let lost_node_with_old_kong = NodeView {
        kong_version: "3.8.0".into(),
        ..node("b", "Lost", &[])
    };
    let view = StatusView {
        cluster: Some(ClusterView {
            leader: None,
            members: vec![member(1, "follower"), member(2, "unreachable")],
            term: 1,
            epoch: 1,
            ..ClusterView::default()
        }),
        nodes: vec![
            node("a", "Live", &[("IN_USE_NOT_ENABLED", "m")]),
            lost_node_with_old_kong,
        ],
        operations: vec![OperationView {
            id: "o".into(),
            waiting_on: vec![blocking_wait, work_in_progress],
            ..OperationView::default()
        }],
        ..StatusView::default()
    };

    let found = find_problems(&view);
    let codes_and_nodes: Vec<_> = found
        .iter()
        .map(|item| (item.code.as_str(), item.node.as_deref().unwrap_or("-")))
        .collect();
    let expected = [
        ("NO_LEADER", "-"),
        ("IN_USE_NOT_ENABLED", "a"),
        ("NODE_LOST", "b"),
        ("MEMBER_UNREACHABLE", "-"),
        ("OPERATION_WAITING", "b"),
        ("VERSION_SKEW", "-"),
    ];
    assert_eq!(codes_and_nodes, expected);
}

#[test]
fn nodes_with_the_same_problem_share_one_entry_and_its_fix() {
    let used =
        "stamp is in use but not enabled in kong.conf: Kong will not start after the next restart";
    let stale =
        "stamp is in use but not loaded: this node ignores all changes of plugin configurations";
    let conditions = [("IN_USE_NOT_ENABLED", used), ("STALE_ITERATOR", stale)];
    let plugin = PluginView {
        name: "stamp".into(),
        group: "default".into(),
        nodes_enabled: 1,
        nodes_total: 1,
        ..PluginView::default()
    };
    let nodes = vec![
        node("a", "Live", &[]),
        node("b", "Live", &conditions),
        node("c", "Live", &conditions),
    ];
    let view = StatusView {
        nodes,
        plugins: vec![plugin],
        ..StatusView::default()
    };
    let [entry] = &list(&view)[..] else {
        panic!("{:?}", list(&view))
    };
    assert_eq!(entry.severity, "error");
    assert_eq!(entry.nodes, ["b", "c"]);
    assert_eq!(entry.fix, "kctl plugin enable stamp --all-nodes");

    // A plugin that kctl does not manage must be installed first.
    let unmanaged = StatusView {
        plugins: Vec::new(),
        ..view
    };
    let fix = &list(&unmanaged)[0].fix;
    assert!(
        fix.starts_with("kctl plugin install DIRECTORY-OF-stamp --all-nodes"),
        "{fix}"
    );
}

#[test]
fn a_hold_is_listed_only_when_an_operation_waits_for_it() {
    let held = NodeView {
        hold: Some(HoldView {
            reason: "new disk".into(),
            ..HoldView::default()
        }),
        ..node("a", "Held", &[("NODE_HELD", "nothing is changed on it")])
    };
    let view = StatusView {
        nodes: vec![held],
        ..StatusView::default()
    };
    assert_eq!(list(&view), []);

    let blocking_wait = WaitingOn {
        node: "a".into(),
        reason: "NODE_HELD".into(),
        ..WaitingOn::default()
    };
    let operation = OperationView {
        id: "o".into(),
        waiting_on: vec![blocking_wait],
        ..OperationView::default()
    };
    let waiting = list(&StatusView {
        operations: vec![operation],
        ..view
    });
    assert_eq!(waiting[0].fix, "kctl node unhold a");
}

#[test]
fn plugins_installed_by_hand_are_counted_over_all_nodes() {
    let found = |name: &str, version: &str, loaded, method: &str| FoundPluginView {
        name: name.into(),
        version: version.into(),
        loaded,
        method: method.into(),
        ..FoundPluginView::default()
    };
    let node_with = |id: &str, found| NodeView {
        found,
        ..node(id, "Live", &[])
    };
    let nodes = vec![
        node_with(
            "a",
            vec![
                found("stamp", "1.0.0", true, ""),
                found("quota", "2.0.0", true, "store"),
            ],
        ),
        node_with("b", vec![found("stamp", "1.1.0", false, "")]),
    ];

    // kctl placed `quota`, as its method shows, so only `stamp` counts.
    let view = StatusView {
        nodes,
        ..StatusView::default()
    };
    let [stamp] = &unmanaged_lua_plugins(&view)[..] else {
        panic!("{:?}", unmanaged_lua_plugins(&view))
    };
    assert_eq!(stamp.nodes, ["a", "b"]);
    assert_eq!(stamp.loaded, 1);
    assert_eq!(stamp.versions.len(), 2);
    assert_eq!(stamp.adopt_command(), "kctl node adopt a stamp");
}

#[test]
fn a_fix_follows_from_the_facts_whatever_the_message_says() {
    let in_use = Failure::new(Code::IN_USE_NOT_ENABLED, "other words").with_plugins(["stamp"]);
    let upgrade =
        Failure::new(Code::VERSION_SKEW, "other words").with_kong_on_disk("3.10.0".into());
    let harm = Condition {
        code: Code::ERRORS_ROSE.into(),
        message: "other words; try an undo".into(),
        facts: Some(ProblemFacts {
            symptom: "other words".into(),
            undo_command: "kctl undo 3".into(),
            ..ProblemFacts::default()
        }),
    };

    for (condition, fix) in [
        (in_use.into(), "DIRECTORY-OF-stamp"),
        (upgrade.into(), "--kong 3.10.0"),
        (harm, "kctl undo 3"),
    ] {
        let view = StatusView {
            nodes: vec![NodeView {
                conditions: vec![condition],
                ..node("a", "Live", &[])
            }],
            ..StatusView::default()
        };
        let entry = &list(&view)[0];
        assert_eq!(entry.message, "other words");
        assert!(entry.fix.contains(fix), "{entry:?}");
    }
}

#[test]
fn an_incomplete_change_is_a_warning_even_after_later_changes() {
    let change = |id, incomplete| ChangeView {
        id,
        group: "default".into(),
        incomplete,
        ..ChangeView::default()
    };
    let view = StatusView {
        changes: vec![change(8, false), change(7, true)],
        ..StatusView::default()
    };
    let [warning] = list(&view).try_into().unwrap();
    assert_eq!(warning.code, "CHANGE_INCOMPLETE");
    assert_eq!(warning.fix, "kctl history 7");
}
