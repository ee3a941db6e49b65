//! Plans a change of several steps: the record for the log, and the requests that the leader will
//! make for each step. Those have values of configurations, so they stay out of the log.
//!
//! A step's requests are admitted like any other, once it is the step's turn.

mod breakdown;
mod consent;
mod rescue;
mod retry;
pub mod steps;
mod undo;

use std::collections::BTreeSet;

use kctl_protocol::change::{ChangeKind, ChangeStepKind};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::plural;
use kctl_protocol::proto::v1;
use kctl_state::state::batch::MAX_BATCH;
use kctl_state::state::changes::{ChangeRecord, ChangeStep};
use kctl_state::state::operation::RequestKey;

pub use self::breakdown::list_due_undos;
pub use self::consent::ensure_spares_foreign_configs;
pub use self::retry::{ensure_no_second_effect, ensure_valid_retry};
pub use self::undo::{conflict, plan_undo, repeat_undo, request_way_back};
use crate::request;

const MAX_STEPS: usize = 64;
const MAX_INTENT_BYTES: usize = 128;
/// For the names of all plugins that one step configures. That is room for about a thousand.
const MAX_NAMES_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub struct ChangePlan {
    pub group: GroupName,
    pub change: ChangeRecord,
    /// One for each step of `change`. A step that aborts another change has an empty request. One
    /// that takes a revision of configurations back has only options.
    pub requests: Vec<v1::ChangeStepRequest>,
    /// For an undo: how many operations and revisions the undone change has. The state machine
    /// rejects the undo if that change has started another one meanwhile.
    pub undone_parts: usize,
    pub warnings: Vec<String>,
    /// The undo removes a plugin, and the user has not agreed to delete other tools' configurations.
    pub spares_foreign_configs: bool,
}

/// Checks the form of the steps that a client sends for `kctl apply`, and plans their change.
pub fn plan(request: v1::StartChangeRequest) -> Result<ChangePlan, Fault> {
    let count = request.steps.len();
    if !(1..=MAX_STEPS).contains(&count) {
        return Err(invalid(format!(
            "a change has 1 to {MAX_STEPS} steps, not {count}"
        )));
    }
    let intent = parse_intent(&request.intent)?;
    let key = RequestKey {
        id: request::parse_request_id(&request.request_id)?,
        // The intent is the client's hash of the state that it wants. A repeated `apply` lacks the
        // steps that are done, but has the same intent.
        body: intent
            .clone()
            .unwrap_or_else(|| request::body_hash(&request)),
    };
    if request.steps.iter().any(|step| !step.undos.is_empty()) {
        return Err(invalid("only ChangeService/Undo makes steps with undos"));
    }
    let change = ChangeRecord {
        intent,
        rolls_back: true,
        ..ChangeRecord::new(
            ChangeKind::Apply,
            key,
            request::parse_reason(&request.reason)?,
        )
    };

    let mut plan = ChangePlan::new(request::parse_group(&request.group)?, change);
    for step in request.steps {
        plan.add_step(describe_step(&step)?, step);
    }
    Ok(plan)
}

pub fn parse_intent(intent: &str) -> Result<Option<String>, Fault> {
    if intent.len() > MAX_INTENT_BYTES {
        let message = format!("an intent has at most {MAX_INTENT_BYTES} bytes");
        return Err(Fault::new(Code::INVALID_REQUEST, message).hint("send a hash"));
    }
    Ok((!intent.is_empty()).then(|| intent.to_owned()))
}

impl ChangePlan {
    fn new(group: GroupName, change: ChangeRecord) -> Self {
        Self {
            group,
            change,
            requests: Vec::new(),
            undone_parts: 0,
            warnings: Vec::new(),
            spares_foreign_configs: false,
        }
    }

    fn add_step(&mut self, mut step: ChangeStep, mut requests: v1::ChangeStepRequest) {
        // An invalid digest is skipped here. The leader's dry run of the step rejects it.
        let digests = requests.installs.iter().map(|install| &install.digest);
        step.releases
            .extend(digests.filter_map(|digest| request::parse_digest(digest).ok()));
        address(
            &self.group,
            &self.change,
            self.requests.len(),
            &mut requests,
        );
        self.change.push_step(&self.group, step);
        self.requests.push(requests);
    }
}

/// Gives the requests of step `index` the ids that it expects, and the change's group and reason.
fn address(
    group: &GroupName,
    change: &ChangeRecord,
    index: usize,
    requests: &mut v1::ChangeStepRequest,
) {
    let id = change.step_id(group, index);
    let group = group.to_string();
    for install in &mut requests.installs {
        // Several installs run as a batch with this id, which derives an id for each.
        install.request_id.clone_from(&id);
        install.group.clone_from(&group);
        install.reason.clone_from(&change.reason);
        // With `rehearse`, the operation would install nothing.
        install.rehearse = false;
    }
    for removal in &mut requests.removals {
        removal.request_id = request::derive_request_id(&id, &group, &removal.plugin);
        removal.group.clone_from(&group);
        removal.reason.clone_from(&change.reason);
    }
    for undo in &mut requests.undos {
        undo.request_id = request::derive_request_id(&id, &group, &undo.plugin);
        undo.group.clone_from(&group);
        undo.reason.clone_from(&change.reason);
    }
}

fn describe_step(step: &v1::ChangeStepRequest) -> Result<ChangeStep, Fault> {
    match (
        &step.installs[..],
        &step.configs,
        &step.removals[..],
        &step.undos[..],
    ) {
        (installs @ [_, ..], None, [], []) => describe_plugin_step(
            ChangeStepKind::Install,
            "install",
            installs.iter().map(|install| &install.plugin),
        ),
        ([], Some(configs), [], []) => describe_config_step(configs),
        ([], None, removals @ [_, ..], []) => describe_plugin_step(
            ChangeStepKind::Remove,
            "remove",
            removals.iter().map(|removal| &removal.plugin),
        ),
        ([], None, [], undos @ [_, ..]) => describe_plugin_step(
            ChangeStepKind::Return,
            "restore the former release of",
            undos.iter().map(|undo| &undo.plugin),
        ),
        _ => Err(invalid(
            "a step has exactly one of installs, configs and removals",
        )),
    }
}

fn describe_plugin_step<'a>(
    kind: ChangeStepKind,
    verb: &str,
    names: impl Iterator<Item = &'a String>,
) -> Result<ChangeStep, Fault> {
    let mut plugins = BTreeSet::new();
    for name in names {
        if !plugins.insert(request::parse_plugin(name)?.to_string()) {
            return Err(request::named_twice(name));
        }
    }
    if plugins.len() > MAX_BATCH {
        return Err(invalid(format!("a step takes at most {MAX_BATCH} plugins")));
    }
    Ok(ChangeStep::of_plugins(kind, verb, plugins))
}

fn describe_config_step(step: &v1::ConfigStepRequest) -> Result<ChangeStep, Fault> {
    // `planned` has the differences that the client expects. It is optional.
    if step.planned.is_empty() {
        return Ok(ChangeStep {
            task: "write the configurations".into(),
            ..ChangeStep::new(ChangeStepKind::Configure)
        });
    }
    let plugins = step
        .planned
        .iter()
        .map(|change| change.plugin.clone())
        .collect();
    let verb = format!(
        "write {} of",
        plural::count(step.planned.len(), "configuration")
    );
    let step = ChangeStep::of_plugins(ChangeStepKind::Configure, &verb, plugins);
    // The names go into the log before Kong has checked them.
    let names: String = step.plugins.iter().map(String::as_str).collect();
    if names.len() > MAX_NAMES_BYTES || names.contains(char::is_control) {
        return Err(invalid(format!(
            "the plugins of a step need valid names, of {MAX_NAMES_BYTES} bytes together"
        )));
    }
    Ok(step)
}

fn invalid(message: impl Into<String>) -> Fault {
    Fault::new(Code::INVALID_REQUEST, message)
        .hint("see ChangeStepRequest in the API's description")
}
