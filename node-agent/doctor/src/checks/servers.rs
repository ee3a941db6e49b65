//! Checks plugin servers: programs that run plugins written in other languages than Lua.

use kctl_kong::process::plugin_servers::Outage;
use kctl_protocol::codes::Code;

use crate::facts::BrokenPluginServer;
use crate::{DoctorFacts, DoctorFinding};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let servers = &facts.servers;
    let broken = servers
        .broken
        .iter()
        .map(|server| report_broken_command(facts, server));
    let down = servers
        .outages
        .iter()
        .map(|outage| report_outage(facts, outage));
    broken.chain(down).collect()
}

fn report_broken_command(facts: &DoctorFacts, server: &BrokenPluginServer) -> DoctorFinding {
    let BrokenPluginServer { name, key, why } = server;
    let message = format!("Kong cannot run the plugin server `{name}`: {why}");
    DoctorFinding::warning(Code::PLUGIN_SERVER_MISSING, message)
        .about(name)
        .detail(format!(
            "`{key}` sets its command; without the server Kong does not know its plugins"
        ))
        .fix(facts.then_load(&format!(
            "install the server, or correct `{key}` in {}",
            facts.conf_name()
        )))
}

/// Reports a server that does not listen. The advice depends on whether kctl runs it.
fn report_outage(facts: &DoctorFacts, outage: &Outage) -> DoctorFinding {
    let finding = DoctorFinding::of(&outage.failure).about(&outage.server);
    if outage.is_own {
        return finding
            .fix("read its output; if the release is at fault: kctl history --plugin NAME");
    }
    finding.fix(format!(
        "run its start command by hand as the user of Kong's workers, to see why it ends; if \
         it works: {}",
        facts.reload_command()
    ))
}
