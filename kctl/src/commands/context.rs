//! `kctl context …`: the control planes in the configuration file.

use std::path::PathBuf;

use kctl_client::context::{self, ClusterContext};
use kctl_client::output::{Printer, build_table};
use kctl_client::{CommandOutcome, file, plain_note};
use kctl_net::endpoint;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::spelling::did_you_mean;
use serde_json::json;
use toml_edit::value;

use crate::cli::ContextCommand;

pub fn run(printer: &Printer, command: ContextCommand) -> CommandOutcome {
    match command {
        ContextCommand::List => list(printer),
        ContextCommand::Use { name } => make_current(&name),
        ContextCommand::Set {
            name,
            endpoints,
            ca_file,
        } => set(&name, endpoints, ca_file),
    }
}

fn make_current(name: &str) -> CommandOutcome {
    let contexts = context::load_file()?.contexts;
    if !contexts.contains_key(name) {
        let similar = did_you_mean(name, contexts.keys());
        let message = format!("there is no context {name:?}{similar}");
        return Err(Fault::new(Code::CONTEXT_NOT_FOUND, message)
            .hint("kctl context list")
            .into());
    }
    context::edit(|document| document["current"] = value(name))?;
    plain_note!("✔ {name} is the current context");
    Ok(())
}

/// Creates or updates a context, and makes it the current one. An existing one keeps its token.
fn set(name: &str, endpoints: Vec<String>, ca_file: Option<PathBuf>) -> CommandOutcome {
    let mut context = context::load_file()?
        .contexts
        .remove(name)
        .unwrap_or_default();
    for url in &endpoints {
        endpoint::check_dial(url, context.insecure)?;
    }
    context.endpoints = endpoints;
    if let Some(ca_file) = ca_file {
        context.ca = Some(file::read_pem(&ca_file)?);
    }

    let path = context::store(name, &context)?;
    plain_note!("✔ {name} is the current context, in {}", path.display());
    Ok(())
}

fn list(printer: &Printer) -> CommandOutcome {
    let file = context::load_file()?;
    let current = file.current.unwrap_or_default();
    let rows: Vec<_> = file
        .contexts
        .iter()
        .map(|(name, context)| {
            json!({
                "name": name,
                "current": *name == current,
                "endpoints": context.endpoints,
                "logged_in": context.token.is_some(),
            })
        })
        .collect();
    let row = |(name, context): (&String, &ClusterContext)| {
        let mark = if *name == current { "✔" } else { "" };
        let login = if context.token.is_some() { "yes" } else { "no" };
        vec![
            mark.into(),
            name.clone(),
            login.into(),
            context.endpoints.join(", "),
        ]
    };
    let table = build_table(
        &["CURRENT", "NAME", "LOGGED IN", "ENDPOINTS"],
        file.contexts.iter().map(row),
    );
    printer.print_list(
        &rows,
        |row| format!("context/{}", row["name"].as_str().unwrap_or_default()),
        |_| table,
    )
}
