//! A node: its Kong, its disk, its agent, and the messages between the agent and the leader.

use crate::mask::Mask;
use crate::spec::Spec;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Machine {
    pub kong: Kong,
    /// The complete release is on the disk.
    pub files: bool,
    pub disk: Record,
    pub boot: u8,
    pub doing: Doing,
    pub scan: Option<Scan>,
    pub task: Option<TaskReport>,
    /// The agent may work on entities.
    pub lease: bool,
    /// Specs on the way to the agent, newest first. Each can arrive late, repeatedly, or never.
    pub down: [Option<Spec>; HISTORY],
    /// The newest report on the way, and one from before the agent's last restart.
    pub up: Option<Report>,
    pub up_before: Option<Report>,
    /// The highest generation that the agent ever followed.
    pub highest: u8,
}

/// How many specs for a node the network can still deliver.
pub const HISTORY: usize = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Kong {
    /// kong.conf lists the plugin.
    pub conf: bool,
    /// The prepared configuration lists it.
    pub prepared: bool,
    /// The current workers have loaded it.
    pub loaded: bool,
    /// Kong has accepted a reload. The new workers will have the plugin, or not.
    pub coming: Option<bool>,
    /// Old workers that have it are still draining.
    pub old: bool,
}

impl Kong {
    /// Whether anything may still read the plugin's files, now or at the next reload.
    pub fn needs_files(&self) -> bool {
        self.conf || self.prepared || self.loaded || self.old || self.coming == Some(true)
    }

    pub fn runs(&self) -> bool {
        self.loaded || self.old || self.coming == Some(true)
    }

    /// Whether the written, the prepared and the loaded configuration match.
    pub fn proves(&self, listed: bool) -> bool {
        self.conf == listed
            && self.prepared == listed
            && self.loaded == listed
            && self.coming.is_none()
    }
}

/// The agent's durable state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Record {
    pub spec: Spec,
    /// The plugin was verified as loaded.
    pub proven: bool,
    /// The grant under which the agent gave up; 0 if it did not.
    pub failed: u8,
}

/// How far the agent is with a change of what Kong runs. It can be killed between any two steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Doing {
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

/// A scan that has begun: the entities that it saw, and those that it still has to delete or re-create.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Scan {
    pub grant: u8,
    pub found: Mask,
    pub todo: Mask,
    pub back: bool,
    pub wanted: Mask,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TaskReport {
    pub grant: u8,
    pub found: Mask,
    /// Consecutive complete scans with the wanted result: no entity, or every recorded id.
    pub same: u8,
    /// Differs between consecutive scans. Used only for [`crate::setup::Mutant::FenceByArrival`].
    pub turn: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Report {
    pub boot: u8,
    pub grant: u8,
    /// The plugin is loaded and verified.
    pub enabled: bool,
    pub loaded: bool,
    /// The written or the prepared configuration lists it.
    pub listed: bool,
    pub files: bool,
    pub old: bool,
    /// The agent gave up under this grant.
    pub failed: bool,
    pub task: Option<TaskReport>,
}

impl Machine {
    /// A node without a running operation, in a group that has the plugin or not.
    pub fn at_rest(installed: bool, spec: Spec) -> Self {
        let kong = Kong {
            conf: installed,
            prepared: installed,
            loaded: installed,
            ..Kong::default()
        };
        let disk = Record {
            spec,
            proven: installed,
            failed: 0,
        };
        let down = [Some(spec), None];
        let boot = u8::from(spec.generation > 0);
        Self {
            kong,
            files: installed,
            disk,
            boot,
            down,
            highest: spec.generation,
            ..Self::default()
        }
    }

    /// The agent's report. It has only what the agent observed or verified.
    pub fn report(&self) -> Report {
        let spec = &self.disk.spec;
        Report {
            boot: self.boot,
            grant: spec.grant,
            enabled: self.disk.proven && self.kong.loaded,
            loaded: self.kong.loaded,
            listed: self.kong.conf || self.kong.prepared,
            files: self.files,
            old: self.kong.old,
            failed: spec.grant != 0 && self.disk.failed == spec.grant,
            task: self.task,
        }
    }

    /// Sends a new spec to the agent. The oldest one on the way is lost.
    pub fn send(&mut self, spec: Spec) {
        if self.down[0]
            .as_ref()
            .is_none_or(|newest| !newest.asks_as(&spec))
        {
            self.down.rotate_right(1);
            self.down[0] = Some(spec);
        }
    }

    /// Ends the lease. The agent begins no more requests for entities.
    pub fn lose_lease(&mut self) {
        (self.lease, self.scan, self.task) = (false, None, None);
    }

    /// Kills and restarts the agent. It forgets everything that is not on the disk.
    pub fn crash(&mut self, fence_forgotten: bool) {
        self.boot += 1;
        (self.doing, self.scan, self.task, self.lease) = (Doing::Idle, None, None, false);
        self.up_before = self.up.take().or(self.up_before);
        if fence_forgotten {
            self.disk.spec = Spec::default();
        }
    }
}
