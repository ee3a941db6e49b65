//! `kong migrations`: lists and runs the migrations of plugins, with Kong's output.
//!
//! `up` runs the new migrations. One that has a teardown is then pending until `finish`. The
//! stand-in only records these states, and runs no SQL. [`Names`] lists migrations by plugin.

use std::io;

use super::args::Args;
use super::{CommandError, Outcome, PrintedLines, loading};
use crate::kong::conf::EffectiveConf;
use crate::kong::db::migrations::{MigrationState, Names};
use crate::kong::db::{DatastoreHandle, UNREACHABLE};

/// The exit codes with which `kong migrations list` reports pending and new migrations.
const EXIT_PENDING: u8 = 4;
const EXIT_NEW: u8 = 5;

/// Runs the command.
pub fn run(args: &Args, output: &mut PrintedLines) -> Outcome {
    let conf = loading::conf(args)?;
    let store = DatastoreHandle::new(&conf);
    if store.is_database_down() {
        return Err(UNREACHABLE.into());
    }
    let state = if store.is_database() {
        MigrationState::of(&conf, &store)?
    } else {
        MigrationState::default()
    };
    match args.words.first().map(String::as_str) {
        Some("list") => return list(&state, output),
        Some("up") if !state.pending.is_empty() => {
            return Err("Database has pending migrations; run 'kong migrations finish'".into());
        }
        Some("bootstrap" | "up") if state.new.is_empty() => {
            output.print("Database is already up-to-date")
        }
        Some("bootstrap" | "up") => {
            run_new(&conf, &store, &state, output).map_err(|error| error.to_string())?;
        }
        Some("finish") => {
            finish_pending(&conf, &store, &state, output).map_err(|error| error.to_string())?;
            // This line is always printed, even after migrations were finished.
            output.print("No pending migrations to finish");
        }
        // The simulated database always has Kong's own tables.
        Some("status") => output.print("{\n  \"needs_bootstrap\": false\n}"),
        _ => return Err("missing or unknown command for kong migrations".into()),
    }
    Ok(())
}

fn run_new(
    conf: &EffectiveConf,
    store: &DatastoreHandle,
    state: &MigrationState,
    output: &mut PrintedLines,
) -> io::Result<()> {
    let now_pending = store.write(|data| Ok::<_, io::Error>(state.up(data)))?;
    print_processed(conf, &state.new, &now_pending, output);
    Ok(())
}

fn finish_pending(
    conf: &EffectiveConf,
    store: &DatastoreHandle,
    state: &MigrationState,
    output: &mut PrintedLines,
) -> io::Result<()> {
    if state.pending.is_empty() {
        return Ok(());
    }
    store.write(|data| {
        state.finish(data);
        Ok::<_, io::Error>(())
    })?;
    let none_pending = Names::new();
    print_processed(conf, &state.pending, &none_pending, output);
    Ok(())
}

fn list(state: &MigrationState, output: &mut PrintedLines) -> Outcome {
    // Kong's own migrations are a fixed text. The plugins' names are aligned with its `core`.
    output.print("Executed migrations:\n                 core: 000_base, 024_380_to_390");
    for (plugin, names) in &state.executed {
        output.print(format!("{plugin:>21}: {}", names.join(", ")));
    }
    for (heading, names) in [
        ("Pending migrations", &state.pending),
        ("New migrations available", &state.new),
    ] {
        if !names.is_empty() {
            output.print(format!("\n{heading}:"));
        }
        for (plugin, names) in names {
            output.print(format!("{plugin}: {}", names.join(", ")));
        }
    }
    let (advice, code) = if !state.pending.is_empty() {
        ("Run 'kong migrations finish' when ready", EXIT_PENDING)
    } else if !state.new.is_empty() {
        ("Run 'kong migrations up' to proceed", EXIT_NEW)
    } else {
        return Ok(());
    };
    output.print(format!("\n{advice}"));
    Err(CommandError::Code(code))
}

/// Prints the migrations that ran. Those in `now_pending` still need `kong migrations finish`.
fn print_processed(
    conf: &EffectiveConf,
    processed: &Names,
    now_pending: &Names,
    output: &mut PrintedLines,
) {
    let mut count = 0;
    for (plugin, names) in processed {
        output.print(format!(
            "migrating {plugin} on database '{}'...",
            conf.text("pg_database")
        ));
        for name in names {
            let is_pending = now_pending.get(plugin).is_some_and(|n| n.contains(name));
            let state = if is_pending { "pending" } else { "executed" };
            output.print(format!("{plugin} migrated up to: {name} ({state})"));
            count += 1;
        }
    }
    let plural = if count == 1 { "" } else { "s" };
    output.print(format!("{count} migration{plural} processed"));
    let pending: usize = now_pending.values().map(Vec::len).sum();
    if pending > 0 {
        output.print(format!(
            "{pending} pending\n\n\
             Database has pending migrations; run 'kong migrations finish' when ready"
        ));
    }
}
