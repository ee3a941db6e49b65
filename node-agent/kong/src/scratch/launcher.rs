//! The executable, paths and limits with which the agent starts a scratch Kong: a temporary Kong
//! that tests plugins beside the node's real one. A preflight or a rehearsal adds what to test.

use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::Dialect;

use super::cpu;
use crate::environment::Environment;
use crate::installation::cli::KongCli;

/// A node's Kong, and the limits for its scratch Kongs.
#[derive(Clone, Debug)]
pub struct Launcher<'a> {
    pub cli: &'a KongCli,
    pub dialect: Dialect,
    /// The prefix of the node's Kong. Scratch prefixes are named after it.
    pub prefix: &'a Path,
    /// The working directory of the node's Kong, in which relative paths start.
    pub working_dir: &'a Path,
    /// The node's settings that are not in kong.conf, as `KONG_*` variables.
    pub environment: &'a Environment,
    /// The time limit for each of Kong's commands, and for its first answer.
    pub timeout: Duration,
    /// Bytes that must be free to start a Kong.
    pub required_memory: u64,
}

impl Launcher<'_> {
    /// Kong's command line for a scratch Kong. It has no variables, because the caller passes only
    /// those that are safe to inherit. Under a CPU quota, it runs at a lower priority.
    pub(super) fn cli_without_variables(&self) -> KongCli {
        KongCli {
            variables: Environment::new(),
            is_expendable: true,
            has_low_priority: cpu::read_quota().is_some(),
            ..self.cli.clone()
        }
    }
}
