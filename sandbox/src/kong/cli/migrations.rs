//! `kong migrations`.

use std::io;

use super::args::Args;
use super::{CommandError, Outcome, Output, loading};
use crate::kong::conf::Conf;
use crate::kong::db::migrations::{Names, State};
use crate::kong::db::{Store, UNREACHABLE};

pub fn run(args: &Args, output: &mut Output) -> Outcome {
    let conf = loading::conf(args)?;
    let store = Store::new(&conf);
    if store.is_shared() && !store.reachable() {
        return Err(UNREACHABLE.into());
    }
    let state = if store.is_shared() {
        State::of(&conf, &store)?
    } else {
        State::default()
    };
    match args.words.first().map(String::as_str) {
        Some("list") => return list(&state, output),
        Some("up") if !state.pending.is_empty() => {
            return Err("Database has pending migrations; run 'kong migrations finish'".into());
        }
        Some("bootstrap" | "up") if state.new.is_empty() => {
            output.say("Database is already up-to-date")
        }
        Some("bootstrap" | "up") => {
            let waiting = store
                .write(|data| Ok::<_, io::Error>(state.up(data)))
                .map_err(|e| e.to_string())?;
            migrated(&conf, &state.new, &waiting, output);
        }
        Some("finish") => {
            if !state.pending.is_empty() {
                let finished = store.write(|data| {
                    state.finish(data);
                    Ok::<_, io::Error>(())
                });
                finished.map_err(|e| e.to_string())?;
                migrated(&conf, &state.pending, &Names::new(), output);
            }
            output.say("No pending migrations to finish");
        }
        Some("status") => output.say("{\n  \"needs_bootstrap\": false\n}"),
        _ => return Err("missing or unknown command for kong migrations".into()),
    }
    Ok(())
}

fn list(state: &State, output: &mut Output) -> Outcome {
    output.say("Executed migrations:\n                 core: 000_base, 024_380_to_390");
    for (plugin, names) in &state.executed {
        output.say(format!("{plugin:>21}: {}", names.join(", ")));
    }
    for (kind, names) in [
        ("Pending migrations", &state.pending),
        ("New migrations available", &state.new),
    ] {
        if !names.is_empty() {
            output.say(format!("\n{kind}:"));
        }
        for (plugin, names) in names {
            output.say(format!("{plugin}: {}", names.join(", ")));
        }
    }
    let (then, code) = if !state.pending.is_empty() {
        ("Run 'kong migrations finish' when ready", 4)
    } else if !state.new.is_empty() {
        ("Run 'kong migrations up' to proceed", 5)
    } else {
        return Ok(());
    };
    output.say(format!("\n{then}"));
    Err(CommandError::Code(code))
}

fn migrated(conf: &Conf, done: &Names, waiting: &Names, output: &mut Output) {
    let mut count = 0;
    for (plugin, names) in done {
        output.say(format!(
            "migrating {plugin} on database '{}'...",
            conf.text("pg_database")
        ));
        for name in names {
            let waits = waiting.get(plugin).is_some_and(|n| n.contains(name));
            let state = if waits { "pending" } else { "executed" };
            output.say(format!("{plugin} migrated up to: {name} ({state})"));
            count += 1;
        }
    }
    let plural = if count == 1 { "" } else { "s" };
    output.say(format!("{count} migration{plural} processed"));
    let pending: usize = waiting.values().map(Vec::len).sum();
    if pending > 0 {
        output.say(format!(
            "{pending} pending\n\nDatabase has pending migrations; run 'kong migrations finish' when ready"
        ));
    }
}
