//! The arguments and help texts of `kctl conf …`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Clone, Debug, Args)]
pub struct ConfFileArgs {
    /// The kong.conf or kong.yml to read or edit.
    #[arg(long, value_name = "FILE")]
    pub conf: PathBuf,
    /// Version of the Kong that reads the file, as `kong version` prints it. Default: the newest.
    #[arg(long, value_name = "VERSION")]
    pub kong: Option<String>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ConfCommand {
    /// Print the plugins that Kong would load.
    Get {
        #[command(flatten)]
        file: ConfFileArgs,
    },
    /// Add plugins to the list; the rest of the file stays the same.
    Add(ConfEditArgs),
    /// Remove plugins from the list; the rest of the file stays the same.
    Remove(ConfEditArgs),
}

#[derive(Clone, Debug, Args)]
pub struct ConfEditArgs {
    /// Names of plugins. `bundled` means all plugins that come with Kong.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    #[command(flatten)]
    pub file: ConfFileArgs,
    /// Show the difference; do not write the file.
    #[arg(long)]
    pub dry_run: bool,
}
