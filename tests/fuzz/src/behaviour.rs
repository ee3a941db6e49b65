//! Reads the input as saved behaviour, restores its requests, and compares it with a run.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::LazyLock;

use kctl_protocol::intent::IntendedEffects;
use kctl_rehearsal::behaviour::format::{Behaviour, SavedKong};
use kctl_rehearsal::behaviour::{BehaviourSecrets, Recording, compare, restore_plan};
use kctl_rehearsal::outputs::Outputs;
use kctl_rehearsal::plan::{PlannedRoute, RehearsalPlan};
use kctl_rehearsal::run::{ClientResponse, Exchange, Lines, Message, Run};
use serde_json::json;

static GATEWAY: LazyLock<RehearsalPlan> = LazyLock::new(|| {
    let route = PlannedRoute {
        label: "pay".into(),
        ..PlannedRoute::default()
    };
    RehearsalPlan {
        document: json!({"plugins": [{"name": "guard", "config": {"key": "Open/Sesame"}}]}),
        routes: [("1".into(), route)].into(),
        ..RehearsalPlan::default()
    }
});
static SECRETS: LazyLock<BehaviourSecrets> = LazyLock::new(|| {
    BehaviourSecrets::collect(
        &GATEWAY,
        &BTreeMap::from([("guard", None)]),
        &BTreeMap::new(),
    )
});

pub fn run(input: &[u8]) {
    let Ok(behaviour) = Behaviour::parse(&String::from_utf8_lossy(input)) else {
        return;
    };
    replay(&behaviour);
    let text = behaviour.to_yaml().unwrap();
    // The text may be shorter than the input, and `--save` makes the same check.
    if !behaviour.grows_too_much(text.len()) {
        assert_eq!(Behaviour::parse(&text), Ok(behaviour));
    }
}

fn replay(behaviour: &Behaviour) {
    let Ok(restored) = restore_plan(behaviour, &GATEWAY, &SECRETS) else {
        return;
    };
    let recording = Recording {
        kong: &SavedKong {
            version: "3.9.1".into(),
            stand_in: false,
        },
        plugins: &behaviour.plugins.keys().cloned().collect(),
        plan: &restored.plan,
        secrets: &SECRETS,
        run: &answer_all(&restored.plan, 401),
        control: &answer_all(&restored.plan, 200),
    };
    black_box(compare(&restored, &recording, IntendedEffects::default()));
}

fn answer_all(plan: &RehearsalPlan, status: u16) -> Run {
    let message = Message {
        headers: vec![("x-a".into(), status.to_string())],
        body: br#"{"message":"no"}"#.to_vec(),
    };
    let exchange = Exchange {
        answer: ClientResponse::Response { status, message },
        upstream: None,
        route_id: Some("1".into()),
        calls: Vec::new(),
        inputs: Vec::new(),
        lines: Lines::new(),
        outputs: Outputs::default(),
        log: String::new(),
        bypass: None,
    };
    let mut run = Run::default();
    for position in 0..plan.requests.len() {
        run.exchanges.insert(position, vec![exchange.clone()]);
    }
    run
}
