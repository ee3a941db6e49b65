//! Names the right command for a plugin that comes with Kong, which kctl only configures.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use crate::cli::PluginCommand;

/// Fails if the command would show, enable or remove a bundled plugin.
pub fn refer_to_config(command: &PluginCommand) -> Result<(), Fault> {
    // `verb` is that of the `kctl config` command to suggest instead.
    let (names, verb) = match command {
        PluginCommand::Get(args) => (std::slice::from_ref(&args.name), "get"),
        PluginCommand::Enable(args) => (std::slice::from_ref(&args.name), "set"),
        PluginCommand::Disable(args) => (args.names.as_slice(), "delete"),
        PluginCommand::Remove(args) => (args.removal.names.as_slice(), "delete"),
        _ => return Ok(()),
    };
    for name in names {
        if let Err(fault) = PluginName::parse(name)
            && fault.code == Code::PLUGIN_BUNDLED
        {
            return Err(fault.hint(format!("for its configuration: kctl config {verb} {name}")));
        }
    }
    Ok(())
}
