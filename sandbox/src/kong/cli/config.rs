//! The stand-in's `kong config parse`: loads every plugin, then validates a declarative file.

use std::path::PathBuf;
use std::rc::Rc;

use super::args::Args;
use super::{Outcome, PrintedLines, commands, loading};
use crate::kong::lua::{Engine, LuaHost, VmPhase, paths};

/// Runs the command.
pub fn run(args: &Args, output: &mut PrintedLines) -> Outcome {
    let verb = args.words.first().map(String::as_str);
    let file = args.words.get(1);
    let file = match (verb, file) {
        (Some("parse"), Some(file)) => PathBuf::from(file),
        (Some("parse"), None) => {
            return Err(
                "expected a declarative configuration file; see `kong config --help`".into(),
            );
        }
        _ => return Err("missing or unknown command for kong config".into()),
    };

    let conf = loading::prefix_conf(args)?;
    commands::create_prefix(&conf, output)?;

    // The work is done in a Lua VM, because the plugins' schemas are Lua code.
    let search = paths::command_line(&conf);
    let node_id = uuid::Uuid::new_v4().to_string();
    let host = Rc::new(LuaHost::new(conf, node_id, VmPhase::Cli, Some(file)));
    // The real command runs its Lua in an nginx worker, where plugins see `ngx.worker.id() == 0`.
    host.worker_id.set(Some(0));
    let engine = Engine::new(host, &search).map_err(|error| error.to_string())?;
    engine.config_parse()?;
    output.print("parse successful");
    Ok(())
}
