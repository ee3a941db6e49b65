//! The model's agent, as a sequence of smallest steps. Each changes one thing on the disk, in Kong
//! or in the agent's memory, so that the checker can kill the agent between any two.
//!
//! - [`follow_spec`] accepts a *spec*, the node's desired state. Its *generation* is its version.
//! - [`act`] moves the node towards it: write kong.conf, prepare, reload, verify, or roll back.
//! - [`begin_scan`] and [`continue_scan`] delete or re-create entities, if the node is the applier.
//!
//! An *entity* is a configuration of the plugin in Kong, and the *applier* is the one node that may
//! change entities. A *grant* identifies the leader's decision behind a spec or a task.
//!
//! The model has one plugin, so a boolean says whether a place has it. A change passes through
//! `kong.in_conf` (kong.conf), `kong.prepared` (after `kong prepare`), `kong.loaded` (the workers)
//! and `disk.proven` (the agent's record of what it has verified, and the target of a rollback).
//!
//! A [`Mask`] is a bit set of entities. `has_mutant` is true only in a test that plants that bug.

use crate::cluster::NO_GRANT;
use crate::invariants::Invariant;
use crate::machine::{Activity, Machine, Scan, TaskReport};
use crate::mask::{EMPTY, Mask, has, is_subset, lowest, without};
use crate::plan::REQUIRED_CLEAN_SCANS;
use crate::setup::{Mutant, Setup};
use crate::spec::Spec;

/// The part of an agent's step that the invariants check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Nothing,
    /// The agent took the plugin out of kong.conf.
    Unlisted {
        by_rollback: bool,
    },
    /// The agent deleted the plugin's files.
    Deleted,
}

/// What an agent does with a spec that arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpecOutcome {
    Ignored,
    Followed,
    /// The agent followed it, although this invariant forbids that.
    Violates(Invariant),
}

/// Performs one step towards the spec. Returns `None` if there is nothing to do or the agent has to
/// wait.
///
/// `in_use` says that this Kong sees entities of the plugin. It then refuses a reload without it.
pub fn act(setup: &Setup, machine: &mut Machine, in_use: bool) -> Option<Effect> {
    let spec = machine.disk.spec;
    // A copy, which keeps Kong's state from before this step.
    let kong = machine.kong;
    let kong_refuses = |listed: bool| in_use && !listed;
    let mut effect = Effect::Nothing;
    machine.activity = match machine.activity {
        Activity::Idle => return start_change(setup, machine, in_use),
        Activity::Wrote(wants_plugin) => {
            machine.kong.prepared = kong.in_conf;
            Activity::Prepared(wants_plugin)
        }
        Activity::Prepared(_) if kong_refuses(kong.prepared) => Activity::RollingBack,
        Activity::Prepared(wants_plugin) => {
            machine.kong.pending_reload = Some(kong.prepared);
            Activity::Reloading(wants_plugin)
        }
        // Wait for the new workers.
        Activity::Reloading(_) | Activity::RollbackReloading if kong.pending_reload.is_some() => {
            return None;
        }
        // The verification: the new workers have what was wanted, or the agent rolls back.
        Activity::Reloading(wants_plugin) if kong.loaded == wants_plugin => {
            machine.disk.proven = wants_plugin;
            Activity::Idle
        }
        Activity::Reloading(_) => Activity::RollingBack,
        Activity::RollingBack => {
            machine.kong.in_conf = machine.disk.proven;
            if kong.in_conf && !machine.kong.in_conf {
                effect = Effect::Unlisted { by_rollback: true };
            }
            Activity::RollbackWritten
        }
        Activity::RollbackWritten => {
            machine.kong.prepared = kong.in_conf;
            Activity::RollbackPrepared
        }
        Activity::RollbackPrepared if kong_refuses(kong.prepared) => return None,
        Activity::RollbackPrepared => {
            machine.kong.pending_reload = Some(kong.prepared);
            Activity::RollbackReloading
        }
        Activity::RollbackReloading => {
            // The agent does not try again until it gets a new grant.
            machine.disk.failed = spec.grant;
            Activity::Idle
        }
    };
    Some(effect)
}

/// Takes the next step of an idle agent: stage the files, change kong.conf, or delete the files.
fn start_change(setup: &Setup, machine: &mut Machine, in_use: bool) -> Option<Effect> {
    let spec = machine.disk.spec;
    // A spec without a grant does not name the plugin.
    if spec.grant == NO_GRANT {
        return None;
    }

    let has_given_up = machine.disk.failed == spec.grant;
    if spec.staged && !machine.has_files && !has_given_up {
        machine.has_files = true;
        return Some(Effect::Nothing);
    }
    if !kong_matches_spec(setup, machine) && !has_given_up {
        return write_conf(machine, in_use);
    }
    if machine.has_files && !are_files_needed(setup, machine) {
        machine.has_files = false;
        return Some(Effect::Deleted);
    }
    None
}

/// Whether an enabled plugin is verified as loaded, or a disabled one is nowhere in Kong.
fn kong_matches_spec(setup: &Setup, machine: &Machine) -> bool {
    if machine.disk.spec.enabled {
        return machine.disk.proven;
    }
    let kong = machine.kong;
    let is_loaded = kong.loaded && !setup.has_mutant(Mutant::UnlistedLeftRunning);
    let is_in_kong = kong.in_conf || kong.prepared || is_loaded;
    !machine.disk.proven && !is_in_kong
}

/// Lists or unlists the plugin in kong.conf, as the spec says. Returns `None` if Kong would refuse
/// the result, because the plugin is `in_use`.
fn write_conf(machine: &mut Machine, in_use: bool) -> Option<Effect> {
    let wants_plugin = machine.disk.spec.enabled;
    if machine.kong.is_settled(wants_plugin) {
        // Kong needs no change; only the agent's record of that is missing.
        machine.disk.proven = wants_plugin;
        return Some(Effect::Nothing);
    }
    if in_use && !wants_plugin {
        return None;
    }

    let was_listed = machine.kong.in_conf;
    machine.kong.in_conf = wants_plugin;
    machine.activity = Activity::Wrote(wants_plugin);
    if was_listed && !wants_plugin {
        return Some(Effect::Unlisted { by_rollback: false });
    }
    Some(Effect::Nothing)
}

/// Whether the spec, Kong or a rollback may still need the plugin's files (invariant I1).
fn are_files_needed(setup: &Setup, machine: &Machine) -> bool {
    let spec = machine.disk.spec;
    let kong = machine.kong;
    let is_in_spec = spec.staged || spec.enabled;
    let is_in_kong = kong.in_conf || kong.prepared || kong.loaded;
    let has_old_workers = kong.old_workers && !setup.has_mutant(Mutant::OldWorkersIgnored);
    is_in_spec || is_in_kong || has_old_workers || machine.disk.proven
}

/// Follows a spec, unless it is older than the current one. Checks I8: the generation never falls,
/// and two specs of one generation are equal.
pub fn follow_spec(setup: &Setup, machine: &mut Machine, spec: Spec) -> SpecOutcome {
    let current = machine.disk.spec;
    // This planted bug accepts a spec that is one generation too old.
    let tolerated_age = u8::from(setup.has_mutant(Mutant::FenceOffByOne));
    if spec.generation + tolerated_age < current.generation || spec == current {
        return SpecOutcome::Ignored;
    }

    let conflicts = spec.generation == current.generation && !spec.has_same_content(&current);
    let went_back = spec.generation < machine.highest_generation;
    machine.disk.spec = spec;
    machine.highest_generation = machine.highest_generation.max(spec.generation);
    let rejects_older_specs =
        !setup.has_mutant(Mutant::FenceOffByOne) && !setup.has_mutant(Mutant::FenceForgotten);
    if rejects_older_specs {
        // The agent would ignore the older specs that are still in flight. Dropping them now leaves
        // the checker fewer states to explore.
        for slot in &mut machine.specs_in_flight {
            slot.take_if(|queued| queued.generation < spec.generation);
        }
    }

    if conflicts || went_back {
        SpecOutcome::Violates(Invariant::I8)
    } else {
        SpecOutcome::Followed
    }
}

/// Begins a scan, which sees the entities of this moment. Returns whether it began.
pub fn begin_scan(setup: &Setup, machine: &mut Machine, entities: Mask) -> bool {
    let Some(task) = machine.disk.spec.task else {
        return false;
    };
    if !machine.has_lease || machine.scan.is_some() {
        return false;
    }
    let has_final_result = machine.task.is_some_and(|report| {
        report.grant == task.grant
            && report.found == entities
            && report.clean_scans >= REQUIRED_CLEAN_SCANS
    });
    if has_final_result && !setup.has_mutant(Mutant::FenceByArrival) {
        // Another scan would have the same result.
        return false;
    }

    // Of the task's entities, re-create those that Kong lacks, or delete those that it has.
    let todo = if task.recreates {
        without(task.entities, entities)
    } else if setup.has_mutant(Mutant::DeleteByName) {
        entities
    } else {
        entities & task.entities
    };
    machine.scan = Some(Scan {
        grant: task.grant,
        found: entities,
        todo,
        recreates: task.recreates,
        recorded: task.entities,
    });
    true
}

/// Makes one request of a scan: deletes or re-creates an entity. After the last request the scan is
/// complete. Returns the set of deleted entities (at most one), or `None` if the scan must wait.
pub fn continue_scan(setup: &Setup, machine: &mut Machine, entities: &mut Mask) -> Option<Mask> {
    if !machine.has_lease {
        return None;
    }
    let scan = machine.scan.as_mut()?;
    if scan.todo == EMPTY {
        let scan = machine.scan.take()?;
        report_scan(setup, machine, scan);
        return Some(EMPTY);
    }

    let entity = lowest(scan.todo);
    scan.todo &= !entity;
    if scan.recreates {
        // Kong accepts only entities of plugins that it has loaded.
        if !machine.kong.loaded {
            return None;
        }
        *entities |= entity;
        return Some(EMPTY);
    }
    let deleted = *entities & entity;
    *entities &= !entity;
    Some(deleted)
}

/// Puts the result of a complete scan into the agent's report. A scan is *clean* if it found the
/// task's goal reached; the leader waits for [`REQUIRED_CLEAN_SCANS`] of these in a row.
fn report_scan(setup: &Setup, machine: &mut Machine, scan: Scan) {
    let previous = machine.task.filter(|report| report.grant == scan.grant);
    let is_clean = if scan.recreates {
        is_subset(scan.recorded, scan.found)
    } else {
        scan.found == EMPTY
    };
    let clean_scans = if is_clean {
        previous.map_or(1, |report| {
            (report.clean_scans + 1).min(REQUIRED_CLEAN_SCANS)
        })
    } else {
        0
    };
    // With the bug `FenceByArrival`, the leader must notice each new scan, so `parity` flips each
    // time. Otherwise it stays false, which leaves the checker fewer states to explore.
    let parity = setup.has_mutant(Mutant::FenceByArrival)
        && !machine.task.is_some_and(|report| report.parity);
    machine.task = Some(TaskReport {
        grant: scan.grant,
        found: scan.found,
        clean_scans,
        parity,
    });
}

/// Whether an entity can be created through this node. An Admin API accepts only plugins that its
/// Kong has loaded.
pub fn accepts_entities(machine: &Machine, admins: Mask, node: usize) -> bool {
    has(admins, node) && machine.kong.loaded
}
