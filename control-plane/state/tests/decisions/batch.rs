//! Tests batches: operations that begin together or not at all, and then all succeed or all roll
//! back.
//!
//! [`World`] only supplies a state and a template for operations here. The plugins of a batch are
//! `a`, `b` and `c`. `SUPERSEDED` rejects a command that the present state does not allow.

use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::time::Timestamp;
use kctl_rollout::fleet::Fleet;
use kctl_rollout::runbook;
use kctl_state::state::batch::MAX_BATCH;
use kctl_state::state::operation::{Intervention, NodeVerdict, Operation, Phase, RequestKey};
use kctl_state::state::{ClusterState, Command, apply, invariants};

use crate::world::{World, log_stamp};

const BATCH: &str = "batch-1";
/// A log index beyond those that the world has used.
const LOG_INDEX: u64 = 1_000;

/// A copy of the world's current operation for `plugin`, in a batch that has not begun.
fn batch_operation(world: &World, plugin: &str) -> Operation {
    Operation {
        id: OperationId::new(format!("op-{plugin}")),
        request_id: format!("request-{plugin}"),
        plugin: PluginName::parse(plugin).unwrap(),
        batch: Some(BATCH.into()),
        phase: Phase::Pending,
        ..world.operation().clone()
    }
}

/// A world that has just begun to install `golden`, and a batch that installs its release as
/// `plugins`.
fn world_and_batch(plugins: &[&str]) -> (World, Vec<Operation>) {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    let batch_operations = plugins
        .iter()
        .map(|plugin| batch_operation(&world, plugin))
        .collect();
    (world, batch_operations)
}

#[test]
fn all_operations_of_a_batch_begin_and_each_has_an_audit_record() {
    let (world, batch_operations) = world_and_batch(&["a", "b", "c"]);
    let mut state = world.state.clone();
    let at = log_stamp(LOG_INDEX, world.now);
    let command = Command::StartBatch {
        operations: batch_operations,
    };
    assert_eq!(apply(&mut state, at, command.clone()).unwrap().len(), 3);
    assert_eq!(state.audit.count, world.state.audit.count + 3);
    let started_count = state
        .live_operations()
        .filter(|operation| operation.batch.as_deref() == Some(BATCH))
        .count();
    assert_eq!(started_count, 3);

    // A retry is recognised and changes nothing.
    let before = state.clone();
    assert_eq!(apply(&mut state, at, command).unwrap().len(), 3);
    assert_eq!(state, before);
}

#[test]
fn one_rejected_operation_rejects_the_batch_and_is_named() {
    // The world's own install has locked `golden`.
    let (world, operations) = world_and_batch(&["a", "golden"]);
    let mut state = world.state.clone();
    let at = log_stamp(LOG_INDEX, world.now);

    let rejection = apply(&mut state, at, Command::StartBatch { operations }).unwrap_err();
    assert_eq!(rejection.code, Code::PLUGIN_BUSY);
    assert!(
        rejection.message.contains("golden: an operation "),
        "{rejection}"
    );
    assert!(!rejection.message.contains("a: "), "{rejection}");
    assert_eq!(state, world.state);
}

#[test]
fn a_batch_needs_one_batch_id_and_a_valid_size() {
    let (mut world, batch_operations) = world_and_batch(&["a"]);
    let valid = &batch_operations[0];
    let without_batch = Operation {
        batch: None,
        ..valid.clone()
    };
    let of_other_batch = Operation {
        batch: Some("other".into()),
        ..valid.clone()
    };

    for wrong in [
        Vec::new(),
        vec![without_batch],
        vec![valid.clone(), of_other_batch],
        vec![valid.clone(); MAX_BATCH + 1],
    ] {
        let command = Command::StartBatch { operations: wrong };
        assert_eq!(world.try_propose(command).unwrap_err(), "INVALID_OPERATION");
    }
}

#[test]
fn a_batch_with_the_same_plugin_twice_is_rejected() {
    let (mut world, batch_operations) = world_and_batch(&["a"]);
    let twice = Command::StartBatch {
        operations: vec![
            batch_operations[0].clone(),
            Operation {
                id: OperationId::new("x"),
                request_id: "x".into(),
                ..batch_operations[0].clone()
            },
        ],
    };
    assert_eq!(world.try_propose(twice).unwrap_err(), "PLUGIN_BUSY");
}

#[test]
fn a_request_id_cannot_be_reused_for_other_plugins() {
    let (world, batch_operations) = world_and_batch(&["a", "b"]);
    let mut state = world.state.clone();
    let at = log_stamp(LOG_INDEX, world.now);
    apply(
        &mut state,
        at,
        Command::StartBatch {
            operations: vec![batch_operations[0].clone()],
        },
    )
    .unwrap();

    // The same batch again, now with a second plugin.
    let more = Command::StartBatch {
        operations: batch_operations,
    };
    assert_eq!(
        apply(&mut state, at, more).unwrap_err().code,
        Code::REQUEST_ID_REUSED
    );
}

/// A state with a running batch, which the test moves forward by hand, without agents.
struct RunningBatch {
    state: ClusterState,
    now: Timestamp,
    index: u64,
}

impl RunningBatch {
    fn start(plugins: &[&str]) -> Self {
        let (world, batch_operations) = world_and_batch(plugins);
        let mut batch = Self {
            state: world.state,
            now: world.now,
            index: LOG_INDEX,
        };
        batch
            .propose(Command::StartBatch {
                operations: batch_operations,
            })
            .unwrap();
        batch
    }

    fn propose(&mut self, command: Command) -> Result<(), String> {
        self.index += 1;
        let at = log_stamp(self.index, self.now);
        let outcome = apply(&mut self.state, at, command)
            .map(drop)
            .map_err(|rejection| rejection.code.to_string());
        assert_eq!(invariants::check(&self.state), []);
        outcome
    }

    fn operation_of(&self, plugin: &str) -> &Operation {
        &self.state.operations[format!("op-{plugin}").as_str()]
    }

    /// Dispatches and verifies all nodes of the plugin's current step.
    fn verify(&mut self, plugin: &str) {
        let operation = self.operation_of(plugin).id.clone();
        let step = self.operation_of(plugin).cursor;
        let nodes: Vec<_> = self.operation_of(plugin).steps[step]
            .nodes
            .keys()
            .cloned()
            .collect();
        let verdicts = nodes
            .iter()
            .map(|node| (node.clone(), NodeVerdict::Verified))
            .collect();
        self.propose(Command::Dispatch {
            operation: operation.clone(),
            step,
            nodes,
        })
        .unwrap();
        self.propose(Command::Settle {
            operation,
            step,
            verdicts,
            starts: None,
        })
        .unwrap();
        // Long enough for any wave to bake.
        self.now = self.now.plus_ms(600_000);
    }

    fn advance(&mut self, plugin: &str) -> Result<(), String> {
        let operation = self.operation_of(plugin).id.clone();
        let from = self.operation_of(plugin).cursor;
        self.propose(Command::AdvanceCursor {
            operation,
            from,
            summary: String::new(),
            scanned: None,
            checked: None,
            traffic_notes: None,
        })
    }

    /// Moves the plugin's operation to its last step, and verifies the nodes of that.
    fn reach_the_last_step(&mut self, plugin: &str) {
        while self.operation_of(plugin).cursor + 1 < self.operation_of(plugin).steps.len() {
            self.verify(plugin);
            self.advance(plugin).unwrap();
        }
        self.verify(plugin);
    }

    fn abort(&mut self, plugin: &str) -> Result<(), String> {
        let operation = self.operation_of(plugin);
        let from = operation.cursor;
        let steps = runbook::abort(&self.state, operation);
        self.intervene(plugin, Intervention::Abort { from, steps })
    }

    fn intervene(&mut self, plugin: &str, what: Intervention) -> Result<(), String> {
        let operation = self.operation_of(plugin).id.clone();
        let request = RequestKey {
            id: format!("request-{}", self.index),
            body: String::new(),
        };
        self.propose(Command::Intervene {
            operation,
            request,
            reason: "enough".into(),
            what,
        })
    }

    /// What the leader would propose for the plugin's operation, and the reasons why it waits.
    fn plan(&self, plugin: &str) -> (Option<Command>, Vec<String>) {
        let plan = kctl_rollout::plan(&self.state, &Fleet::default(), self.now);
        let id = &self.operation_of(plugin).id;
        let reasons = plan.report[id]
            .iter()
            .map(|wait| wait.reason.to_string())
            .collect();
        let command = plan.commands.into_iter().find(|command| match command {
            Command::Reroute { operation, .. } | Command::AdvanceCursor { operation, .. } => {
                operation == id
            }
            _ => false,
        });
        (command, reasons)
    }
}

#[test]
fn no_operation_passes_its_last_step_before_the_whole_batch_is_ready() {
    let mut batch = RunningBatch::start(&["a", "b"]);
    batch.reach_the_last_step("a");
    assert_eq!(batch.advance("a").unwrap_err(), "SUPERSEDED");
    let (command, reasons) = batch.plan("a");
    assert_eq!(command, None);
    assert_eq!(reasons, ["BATCH_BEHIND"]);

    batch.reach_the_last_step("b");
    batch.advance("a").unwrap();

    // From here on, neither can roll back.
    assert_eq!(batch.abort("b").unwrap_err(), "PAST_POINT_OF_NO_RETURN");
    batch.advance("b").unwrap();
    for plugin in ["a", "b"] {
        let operation = batch.operation_of(plugin).id.clone();
        batch
            .propose(Command::FinishOperation {
                operation,
                phase: Phase::Succeeded,
                unserved: Default::default(),
            })
            .unwrap();
    }
}

#[test]
fn if_one_operation_rolls_back_the_whole_batch_does() {
    for is_paused in [false, true] {
        let mut batch = RunningBatch::start(&["a", "b"]);
        batch.reach_the_last_step("a");
        if is_paused {
            batch.intervene("a", Intervention::Pause).unwrap();
        }
        batch.verify("b");
        batch.abort("b").unwrap();

        // Now `a` cannot finish, and the leader rolls it back.
        assert_eq!(batch.advance("a").unwrap_err(), "SUPERSEDED");
        let (command, _) = batch.plan("a");
        batch.propose(command.unwrap()).unwrap();
        let operation = batch.operation_of("a");
        let error = operation.error.clone().unwrap();
        assert_eq!(operation.phase, Phase::RollingBack);
        assert_eq!(error.code.as_str(), "BATCH_WENT_BACK");
        assert!(
            error.message.contains("ABORTED called off: enough"),
            "{}",
            error.message
        );
        assert!(
            operation.interventions.aborted,
            "it counts as aborted like the other one"
        );
    }
}
