//! Tests how `--max-watch` gets from a request into the state.

use kctl_admission::{change, max_watch};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1;
use kctl_protocol::traffic::LONGEST_WATCH_MS;
use kctl_state::state::operation::TrafficCheck;

use crate::changes::leader::stored_group;
use crate::world::World;

#[test]
fn a_limit_of_zero_keeps_the_check() {
    let mut world = World::new(1, 2);
    world.policy.traffic = TrafficCheck::Enforce;
    world.policy.max_watch_ms = Some(0);
    world.install("1.0.0");

    let operation = world.operation();
    assert_eq!(operation.policy.max_watch_ms, Some(0));
    assert_eq!(operation.policy.traffic, TrafficCheck::Enforce);
}

#[test]
fn a_group_keeps_its_limit_until_it_returns_to_the_default() {
    let mut world = World::new(1, 2);
    for limit in [Some(LONGEST_WATCH_MS), Some(0), None] {
        let request = v1::SetGroupRequest {
            max_watch_ms: limit,
            default_max_watch: limit.is_none(),
            ..Default::default()
        };
        let setting = max_watch::parse_setting(&request).unwrap().unwrap();
        world.change_group(setting).unwrap();
        assert_eq!(stored_group(&world).max_watch_ms, limit);
    }
}

#[test]
fn an_undo_passes_only_a_valid_limit_to_its_steps() {
    let mut world = World::new(1, 2);
    world.install("1.0.0");
    world.finish();
    let mut request = v1::UndoChangeRequest {
        request_id: "0195e3a8-0000-7000-8000-999999999999".into(),
        max_watch_ms: Some(5_000),
        ..Default::default()
    };
    let plan = change::plan_undo(world.sources(), &request).unwrap();
    let policy = plan.requests[0].removals[0].policy.as_ref().unwrap();
    assert_eq!(policy.max_watch_ms, Some(5_000));

    request.max_watch_ms = Some(LONGEST_WATCH_MS + 1);
    let fault = change::plan_undo(world.sources(), &request).unwrap_err();
    assert_eq!(fault.code, Code::INVALID_ROLLOUT);
}
