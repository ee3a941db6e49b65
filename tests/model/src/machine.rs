//! A node in the model: its Kong, its disk, its agent, and the messages between agent and leader.
//!
//! The model has one plugin, so most facts are booleans that say whether a place has that plugin.
//!
//! A *spec* is the state that the leader wants on the node, and its *grant* identifies the decision
//! behind it. An *entity* is a configuration of the plugin in Kong, and a *scan* is one pass of the
//! agent over all entities. A [`Mask`] is a set of them, as bits.

use crate::cluster::NO_GRANT;
use crate::mask::Mask;
use crate::spec::Spec;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Machine {
    pub kong: Kong,
    /// The complete release is on the disk.
    pub has_files: bool,
    pub disk: Ledger,
    /// Counts the starts of the agent.
    pub boot: u8,
    pub activity: Activity,
    /// The scan of entities that the agent is working on.
    pub scan: Option<Scan>,
    /// The result of its last complete scan.
    pub task: Option<TaskReport>,
    /// The agent may work on entities.
    pub has_lease: bool,
    /// Specs on the way to the agent, newest first. Each can arrive late, repeatedly, or never.
    pub specs_in_flight: [Option<Spec>; MAX_SPECS_IN_FLIGHT],
    /// The newest report on the way to the leader.
    pub report_in_flight: Option<Report>,
    /// A report from before the agent's last restart, which can still arrive.
    pub stale_report_in_flight: Option<Report>,
    /// The highest generation that the agent ever followed.
    pub highest_generation: u8,
}

/// How many specs for a node the network can still deliver.
pub const MAX_SPECS_IN_FLIGHT: usize = 2;

/// The places through which the plugin gets into Kong: kong.conf, `kong prepare`, the workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Kong {
    /// kong.conf lists the plugin.
    pub in_conf: bool,
    /// The prepared configuration lists it.
    pub prepared: bool,
    /// The current workers have loaded it.
    pub loaded: bool,
    /// Kong has accepted a reload. The value says whether the new workers will have the plugin.
    pub pending_reload: Option<bool>,
    /// Old workers that have it are still draining.
    pub old_workers: bool,
}

impl Kong {
    /// Whether anything may still read the plugin's files, now or at the next reload.
    pub fn needs_files(&self) -> bool {
        self.in_conf
            || self.prepared
            || self.loaded
            || self.old_workers
            || self.pending_reload == Some(true)
    }

    /// Whether any old, current or starting worker has the plugin.
    pub fn runs_plugin(&self) -> bool {
        self.loaded || self.old_workers || self.pending_reload == Some(true)
    }

    /// Whether the written, the prepared and the loaded configuration all have the plugin, or all
    /// lack it, as `listed` says.
    pub fn is_settled(&self, listed: bool) -> bool {
        self.in_conf == listed
            && self.prepared == listed
            && self.loaded == listed
            && self.pending_reload.is_none()
    }
}

/// The agent's durable state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Ledger {
    pub spec: Spec,
    /// The plugin was verified as loaded.
    pub proven: bool,
    /// The grant under which the agent gave up; [`NO_GRANT`] if it did not.
    pub failed: u8,
}

/// How far the agent is with a change of what Kong runs. It can be killed between any two steps.
/// A boolean says whether the change enables the plugin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Activity {
    #[default]
    Idle,
    /// kong.conf is written.
    Wrote(bool),
    Prepared(bool),
    /// SIGHUP was sent, and Kong accepted the configuration.
    Reloading(bool),
    /// The verification failed, so the agent rolls back.
    RollingBack,
    RollbackWritten,
    RollbackPrepared,
    RollbackReloading,
}

/// A scan that has begun: the entities that it saw, and those that it still has to delete or
/// re-create.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Scan {
    pub grant: u8,
    pub found: Mask,
    pub todo: Mask,
    /// Whether the scan re-creates entities instead of deleting them.
    pub recreates: bool,
    /// The entities that the operation has recorded.
    pub recorded: Mask,
}

/// The result of a complete scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TaskReport {
    pub grant: u8,
    pub found: Mask,
    /// Consecutive complete scans with the wanted result: no entity, or every recorded id.
    pub clean_scans: u8,
    /// Flips with each scan, so that consecutive reports differ. Only the planted bug
    /// [`crate::setup::Mutant::FenceByArrival`] needs it.
    pub parity: bool,
}

/// What an agent tells the leader about its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Report {
    pub boot: u8,
    pub grant: u8,
    /// The plugin is loaded and verified.
    pub enabled: bool,
    pub loaded: bool,
    /// The written or the prepared configuration lists it.
    pub listed: bool,
    pub has_files: bool,
    pub old_workers: bool,
    /// The agent gave up under this grant.
    pub failed: bool,
    pub task: Option<TaskReport>,
}

impl Machine {
    /// A node without a running operation, in a group that has the plugin or not.
    pub fn at_rest(installed: bool, spec: Spec) -> Self {
        let kong = Kong {
            in_conf: installed,
            prepared: installed,
            loaded: installed,
            ..Kong::default()
        };
        let disk = Ledger {
            spec,
            proven: installed,
            failed: NO_GRANT,
        };
        let specs_in_flight = [Some(spec), None];
        // An agent that has received a spec is in its first start.
        let boot = u8::from(spec.generation > 0);
        Self {
            kong,
            has_files: installed,
            disk,
            boot,
            specs_in_flight,
            highest_generation: spec.generation,
            ..Self::default()
        }
    }

    /// Whether nothing of the plugin is left on the node.
    pub fn is_clean(&self) -> bool {
        !self.has_files && !self.kong.needs_files()
    }

    /// The agent's report. It has only what the agent observed or verified.
    pub fn report(&self) -> Report {
        let spec = &self.disk.spec;
        Report {
            boot: self.boot,
            grant: spec.grant,
            enabled: self.disk.proven && self.kong.loaded,
            loaded: self.kong.loaded,
            listed: self.kong.in_conf || self.kong.prepared,
            has_files: self.has_files,
            old_workers: self.kong.old_workers,
            failed: spec.grant != NO_GRANT && self.disk.failed == spec.grant,
            task: self.task,
        }
    }

    /// Sends a new spec to the agent. The oldest one on the way is lost.
    pub fn send(&mut self, spec: Spec) {
        if self.specs_in_flight[0]
            .as_ref()
            .is_none_or(|newest| !newest.has_same_content(&spec))
        {
            self.specs_in_flight.rotate_right(1);
            self.specs_in_flight[0] = Some(spec);
        }
    }

    /// Ends the lease. The agent begins no more requests for entities.
    pub fn lose_lease(&mut self) {
        self.has_lease = false;
        self.scan = None;
        self.task = None;
    }

    /// Kills and restarts the agent. It forgets everything that is not on the disk.
    pub fn crash(&mut self) {
        self.boot += 1;
        self.activity = Activity::Idle;
        self.lose_lease();
        self.stale_report_in_flight = self.report_in_flight.take().or(self.stale_report_in_flight);
    }
}
