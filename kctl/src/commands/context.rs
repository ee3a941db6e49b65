//! `kctl context …`: the control planes in the configuration file.

use kctl_net::endpoint;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use serde_json::json;
use toml_edit::value;

use crate::cli::ContextCommand;
use crate::context::{self, Context};
use crate::fail::Outcome;
use crate::output::{Printer, build_table};

pub fn run(printer: &Printer, command: ContextCommand) -> Outcome {
    match command {
        ContextCommand::List => list(printer),
        ContextCommand::Use { name } => {
            if !context::file()?.contexts.contains_key(&name) {
                return Err(Fault::new(
                    Code::CONTEXT_NOT_FOUND,
                    format!("there is no context {name:?}"),
                )
                .hint("kctl context list")
                .into());
            }
            context::edit(|document| document["current"] = value(&name))?;
            eprintln!("✔ {name} is the current context");
            Ok(())
        }
        ContextCommand::Set {
            name,
            endpoints,
            ca_file,
        } => {
            let known = context::file()?.contexts.remove(&name).unwrap_or_default();
            for url in &endpoints {
                endpoint::check_dial(url, known.insecure)?;
            }
            let ca = ca_file
                .map(std::fs::read_to_string)
                .transpose()?
                .or(known.ca);
            let path = context::store(
                &name,
                &Context {
                    endpoints,
                    ca,
                    ..known
                },
            )?;
            eprintln!("✔ {name} is the current context, in {}", path.display());
            Ok(())
        }
    }
}

fn list(printer: &Printer) -> Outcome {
    let file = context::file()?;
    let current = file.current.unwrap_or_default();
    let rows: Vec<_> = file.contexts
        .iter()
        .map(|(name, c)| json!({"name": name, "current": *name == current, "endpoints": c.endpoints, "logged_in": c.token.is_some()}))
        .collect();
    let row = |(name, c): (&String, &Context)| {
        let mark = if *name == current { "✔" } else { "" };
        let login = if c.token.is_some() { "yes" } else { "no" };
        vec![
            mark.into(),
            name.clone(),
            login.into(),
            c.endpoints.join(", "),
        ]
    };
    let table = build_table(
        &["CURRENT", "NAME", "LOGGED IN", "ENDPOINTS"],
        file.contexts.iter().map(row),
    );
    printer.many(
        &rows,
        |row| format!("context/{}", row["name"].as_str().unwrap_or_default()),
        |_| table,
    )
}
