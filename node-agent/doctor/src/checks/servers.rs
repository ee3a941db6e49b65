//! Checks plugin servers: programs that run plugins written in other languages than Lua.

use kctl_shared::codes::Code;

use crate::facts::BrokenPluginServer;
use crate::{Facts, Finding};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let down = facts.servers.outages.iter().map(|outage| {
        let finding = Finding::of(&outage.failure).about(&outage.server);
        if outage.is_own {
            return finding.fix("read its output; if the release is at fault: kctl plugin undo NAME --all-nodes");
        }
        finding.fix(format!(
            "run its start command by hand as the user of Kong's workers, to see why it ends; if it works: {}",
            facts.reload_command()
        ))
    });
    let broken = facts
        .servers
        .broken
        .iter()
        .map(|BrokenPluginServer { name, key, why }| {
            let message = format!("Kong cannot run the plugin server `{name}`: {why}");
            Finding::warning(Code::PLUGIN_SERVER_MISSING, message)
                .about(name)
                .detail(format!(
                    "`{key}` sets its command; without the server Kong does not know its plugins"
                ))
                .fix(facts.then_load(&format!(
                    "install the server, or correct `{key}` in {}",
                    facts.conf_name()
                )))
        });
    broken.chain(down).collect()
}
