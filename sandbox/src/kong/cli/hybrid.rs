//! `kong hybrid gen_cert`: the pair of files that a control plane and its data planes share.

use std::path::Path;

use super::args::Args;
use super::{Outcome, Output};

/// Runs the command. Its planes use no TLS, so the files only need to contain a unique secret.
pub fn run(args: &Args, output: &mut Output) -> Outcome {
    let word =
        |at: usize, default: &'static str| args.words.get(at).map_or(default, String::as_str);
    if args.words.first().is_none_or(|verb| verb != "gen_cert") {
        return Err("missing or unknown command for kong hybrid".into());
    }
    let certificate = word(1, "cluster.crt");
    let key = word(2, "cluster.key");
    for file in [certificate, key] {
        if Path::new(file).exists() {
            return Err(format!("{file} already exists.\nWill not overwrite it.").into());
        }
    }
    for file in [certificate, key] {
        let text = format!("{}\n", uuid::Uuid::new_v4());
        std::fs::write(file, text).map_err(|error| format!("{file}: {error}"))?;
    }
    output.say(format!(
        "Successfully generated certificate/key pairs, they have been written to: '{certificate}' and '{key}'."
    ));
    Ok(())
}
