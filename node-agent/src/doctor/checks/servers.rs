//! Checks plugin servers: programs that run plugins written in other languages than Lua.

use kctl_shared::codes::Code;

use crate::doctor::{Facts, Finding};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let broken = facts.servers.iter();
    broken
        .map(|server| {
            let (name, key, why) = (&server.name, &server.key, &server.why);
            let message = format!("Kong cannot run the plugin server `{name}`: {why}");
            Finding::warning(Code::PLUGIN_SERVER_MISSING, message)
                .about(name)
                .detail(format!(
                    "`{key}` sets its command; without the server Kong does not know its plugins"
                ))
                .fix(format!(
                    "install the server, or correct `{key}` in {}, then: {}",
                    facts.conf_path.display(),
                    facts.load_command()
                ))
        })
        .collect()
}
