//! `kong hybrid gen_cert`: the pair of files that a control plane and its data planes share.

use std::path::Path;

use super::args::Args;
use super::{Outcome, PrintedLines};

/// Runs the command. The stand-in's hybrid mode uses no TLS, so a unique secret in each file is
/// enough.
pub fn run(args: &Args, output: &mut PrintedLines) -> Outcome {
    if args.words.first().is_none_or(|verb| verb != "gen_cert") {
        return Err("missing or unknown command for kong hybrid".into());
    }
    let certificate = args.words.get(1).map_or("cluster.crt", String::as_str);
    let key = args.words.get(2).map_or("cluster.key", String::as_str);
    for file in [certificate, key] {
        if Path::new(file).exists() {
            return Err(format!("{file} already exists.\nWill not overwrite it.").into());
        }
    }
    for file in [certificate, key] {
        let text = format!("{}\n", uuid::Uuid::new_v4());
        std::fs::write(file, text).map_err(|error| format!("{file}: {error}"))?;
    }
    output.print(format!(
        "Successfully generated certificate/key pairs, they have been written to: '{certificate}' \
         and '{key}'."
    ));
    Ok(())
}
