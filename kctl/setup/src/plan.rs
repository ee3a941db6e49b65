//! Decides which steps of `kctl cluster init` or `kctl node init` a machine still needs, from facts
//! and without I/O. [`super::execute`] runs the steps.
//!
//! The boot gate's unit corrects a node's plugins before Kong starts, from the stored spec.
#![deny(clippy::disallowed_methods)]

mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_client::paths::{AGENT_CONFIG, MEMBER_CONFIG};

use crate::files::{self, GATE_DROP_IN, Service};
pub use step::{Readers, SetupStep, SystemAccount};

/// What both roles need to know about the machine.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    /// The directory in which the daemons' executable is, or will be.
    pub bin: PathBuf,
    pub executable: Executable,
    /// The names of the daemons' links that exist in `bin`.
    pub links: BTreeSet<&'static str>,
    /// kctl's units that are installed; `None` without a running systemd.
    pub units: Option<BTreeMap<Service, UnitFacts>>,
    /// The drop-ins of `init` that exist already.
    pub drop_ins: BTreeSet<PathBuf>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Executable {
    #[default]
    Installed,
    /// `bin` has another build than the running kctl.
    Different,
    /// `bin` has no kctl. The running one is copied there from this path, because a daemon may not
    /// be able to read a place such as `~/.cargo/bin`.
    Missing(PathBuf),
}

#[derive(Clone, Debug, Default)]
pub struct UnitFacts {
    pub is_enabled: bool,
    /// Its `User=`; empty if it has none.
    pub user: String,
}

#[derive(Clone, Debug)]
pub struct MemberFacts {
    /// The text of member.toml, if the file does not exist yet.
    pub new_config: Option<String>,
    pub data_dir: PathBuf,
    pub has_raft_data: bool,
    pub account: SystemAccount,
    pub user_exists: bool,
    /// It has a join token and no certificate yet.
    pub needs_certificate: bool,
    /// It is the member that creates the cluster.
    pub is_first: bool,
    pub is_running: bool,
    pub is_on_loopback: bool,
}

#[derive(Clone, Debug)]
pub struct NodeSetupFacts {
    pub config: AgentConfig,
    pub is_running: bool,
    pub is_kong_running: bool,
    /// The systemd unit that starts Kong.
    pub kong_unit: Option<String>,
    /// That unit requires the boot gate already.
    pub has_gate: bool,
    /// The directory of the plugins that were installed on this Kong with `--local`, without a
    /// cluster.
    pub local: Option<PathBuf>,
}

/// The state of agent.toml.
#[derive(Clone, Debug)]
pub enum AgentConfig {
    /// There is no file yet; this is its text.
    Missing(String),
    /// The file of an ephemeral node has another token; this is its text with the new one.
    OtherToken(String),
    Current,
}

#[derive(Clone, Debug, Default)]
pub struct SetupPlan {
    pub steps: Vec<SetupStep>,
    pub warnings: Vec<String>,
}

pub fn plan_member(machine: &Machine, facts: &MemberFacts) -> SetupPlan {
    let mut plan = SetupPlan::default();
    let account = facts.account;

    if facts.needs_certificate {
        plan.steps.push(SetupStep::Join);
    }
    if account == SystemAccount::SystemUser && !facts.user_exists {
        plan.steps.push(SetupStep::CreateUser);
    }
    if !facts.has_raft_data {
        plan.steps
            .push(SetupStep::OwnDataDir(facts.data_dir.clone()));
    }
    if let Some(text) = &facts.new_config {
        plan.add_file(MEMBER_CONFIG, text, Readers::Member(account));
    }

    plan.add_install_steps(machine, &[Service::Member]);
    if has_unit_with_wrong_user(machine, account) {
        let text = format!("[Service]\nUser={account}\n");
        plan.add_missing_drop_in(machine, Service::Member.unit(), &text);
    }
    plan.add_start_steps(machine, Service::Member, facts.is_running, Some(account));

    if facts.is_first {
        plan.steps.push(SetupStep::LogIn);
    }
    if facts.is_on_loopback {
        plan.warnings
            .push("this member has a loopback address, so other machines cannot reach it".into());
    }
    plan
}

/// Whether the member's unit needs a drop-in to run as `account`.
fn has_unit_with_wrong_user(machine: &Machine, account: SystemAccount) -> bool {
    let Some(units) = &machine.units else {
        return false;
    };
    match units.get(&Service::Member) {
        // This plan writes the unit, which then names the system user.
        None => account != SystemAccount::SystemUser,
        // The unit of the release archive names no user, because an archive cannot create one.
        // It runs as root, so only the system user needs a drop-in.
        Some(unit) if unit.user.is_empty() => account == SystemAccount::SystemUser,
        // A unit that names a user keeps it.
        Some(_) => false,
    }
}

pub fn plan_node(machine: &Machine, facts: &NodeSetupFacts) -> SetupPlan {
    let mut plan = SetupPlan::default();

    // Joining stores the node's spec too. Without one, the boot gate would keep Kong from starting
    // while no member answers.
    if !facts.is_running {
        plan.steps.push(SetupStep::Join);
    }
    if let AgentConfig::Missing(text) | AgentConfig::OtherToken(text) = &facts.config {
        plan.add_file(AGENT_CONFIG, text, Readers::RootOnly);
    }
    plan.steps
        .extend(facts.local.clone().map(SetupStep::TakeOver));
    // Once the agent runs, the boot gate only checks the plugins and does not correct them. So
    // correct them first, or the gate would reject a Kong that starts right after this command.
    if !facts.is_running && !facts.is_kong_running {
        plan.steps.push(SetupStep::PrepareKong);
    }

    plan.add_install_steps(machine, &[Service::Agent, Service::Gate]);
    let has_systemd = machine.units.is_some();
    let kong_unit = if has_systemd {
        facts.kong_unit.as_deref()
    } else {
        None
    };
    if let Some(kong) = kong_unit {
        plan.tie_to_kong_unit(machine, facts, kong);
    }
    let as_root = None;
    plan.add_start_steps(machine, Service::Agent, facts.is_running, as_root);

    if kong_unit.is_none() {
        plan.warnings.push(format!(
            "found no systemd unit that starts Kong, so the boot gate is not installed. Start \
             Kong with its unit and repeat this command, \
             or run this before each start of Kong: {}",
            Service::Gate.command_line(&machine.bin)
        ));
    }
    plan
}

impl SetupPlan {
    fn add_file(&mut self, path: impl AsRef<Path>, text: &str, readers: Readers) {
        self.steps.push(SetupStep::Write {
            path: path.as_ref().to_owned(),
            text: text.to_owned(),
            readers,
        });
    }

    fn add_missing_drop_in(&mut self, machine: &Machine, unit: &str, text: &str) {
        let path = files::drop_in_path(unit);
        if !machine.drop_ins.contains(&path) {
            self.add_file(path, text, Readers::Everyone);
        }
    }

    /// Makes the unit `kong` wait for the boot gate, and the agent's unit follow `kong`.
    fn tie_to_kong_unit(&mut self, machine: &Machine, facts: &NodeSetupFacts, kong: &str) {
        if !facts.has_gate {
            self.add_missing_drop_in(machine, kong, GATE_DROP_IN);
        }
        // The agent's unit already names `kong.service`.
        if kong != "kong.service" {
            let text = format!("[Unit]\nAfter={kong}\nPartOf={kong}\n");
            self.add_missing_drop_in(machine, Service::Agent.unit(), &text);
        }
    }

    /// Adds what a package would have installed: the executable, its link and the units.
    fn add_install_steps(&mut self, machine: &Machine, services: &[Service]) {
        let kctl = machine.bin.join("kctl");
        match &machine.executable {
            Executable::Installed => {}
            Executable::Missing(from) => self.steps.push(SetupStep::CopyExecutable {
                from: from.clone(),
                to: kctl,
            }),
            Executable::Different => self.warnings.push(format!(
                "the daemon runs {}, which is another build than this kctl. To upgrade, \
                 replace that file",
                kctl.display()
            )),
        }

        let programs: BTreeSet<_> = services.iter().map(|service| service.program()).collect();
        self.steps.extend(
            programs
                .difference(&machine.links)
                .map(|name| SetupStep::Link(machine.bin.join(name))),
        );

        let Some(units) = &machine.units else { return };
        for service in services
            .iter()
            .filter(|service| !units.contains_key(service))
        {
            self.add_file(
                files::unit_path(service.unit()),
                &service.unit_text(&machine.bin),
                Readers::Everyone,
            );
        }
    }

    /// Adds the steps that start the daemon, with or without systemd, and wait until it works.
    fn add_start_steps(
        &mut self,
        machine: &Machine,
        service: Service,
        is_running: bool,
        account: Option<SystemAccount>,
    ) {
        if let Some(units) = &machine.units {
            self.add_systemd_steps(units, service, is_running);
        } else {
            if !is_running {
                self.steps.push(SetupStep::Spawn {
                    service,
                    program: machine.bin.join(service.program()),
                    account,
                });
            }
            self.warnings.push(format!(
                "this machine runs no systemd: nothing restarts {} after a crash or a reboot. \
                 Have a supervisor run this as the user {}: {}",
                service.program(),
                account.map_or_else(|| "root".to_owned(), |account| account.to_string()),
                service.command_line(&machine.bin)
            ));
        }
        self.steps.push(SetupStep::Await(service));
    }

    fn add_systemd_steps(
        &mut self,
        units: &BTreeMap<Service, UnitFacts>,
        service: Service,
        is_running: bool,
    ) {
        let writes_files = self
            .steps
            .iter()
            .any(|step| matches!(step, SetupStep::Write { .. }));
        // Also reload for a daemon that does not run yet: an earlier `init` may have written its
        // unit, and then failed before the reload.
        if writes_files || !is_running {
            self.steps.push(SetupStep::ReloadUnits);
        }
        if !units.get(&service).is_some_and(|unit| unit.is_enabled) {
            self.steps.push(SetupStep::Enable(service));
        }
        if !is_running {
            self.steps.push(SetupStep::Start(service));
        }
    }
}

#[cfg(test)]
mod tests;
