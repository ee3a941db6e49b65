//! Builds a `pluginserver_NAME_query_cmd` that starts nothing, for the temporary Kongs of tests. It
//! prints the stored output of go-pdk's `-dump`, in which the plugin describes itself.
//!
//! Kong's distroless images have neither a shell nor `cat`. There Kong splits the command into words
//! itself, and kctl's executable prints the file.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use super::shell_quote;

/// The first argument with which kctl's executable runs [`main`].
pub const SUBCOMMAND: &str = "__print-dump";
const SHELL: &str = "/bin/sh";

pub fn has_shell() -> bool {
    Path::new(SHELL).is_file()
}

/// The program and the arguments with which Kong runs a query command on this node.
pub fn split_query(query: &str) -> Vec<String> {
    if has_shell() {
        [SHELL, "-c", query].map(String::from).into()
    } else {
        shlex::split(query).unwrap_or_default()
    }
}

/// The command that prints the file `dump`.
pub(crate) fn build_query(dump: &Path) -> String {
    // `cat` comes first: on a machine, Kong's user may lack the right to run this executable.
    let has_cat = ["/bin/cat", "/usr/bin/cat"]
        .iter()
        .any(|path| Path::new(path).is_file());
    let program = match std::env::current_exe() {
        Ok(own) if !has_cat => format!("{} {SUBCOMMAND}", shell_quote(&own)),
        _ => "cat".to_owned(),
    };
    format!("{program} {}", shell_quote(dump))
}

pub fn main(dump: &Path) -> ExitCode {
    match File::open(dump).and_then(|mut file| io::copy(&mut file, &mut io::stdout())) {
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            let _closed = writeln!(io::stderr(), "cannot print {}: {error}", dump.display());
            ExitCode::FAILURE
        }
    }
}
