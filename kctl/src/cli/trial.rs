//! The arguments and help texts of `kctl plugin try`.

use std::path::PathBuf;

use clap::{Arg, Args};

use super::change::{AcceptArg, ProbeArgs};
use super::plugin::SourceArgs;

#[derive(Clone, Debug, Args)]
#[command(mut_args = reword_shared_argument)]
pub struct TryArgs {
    /// Repeat after each edit of the sources, until Ctrl-C.
    #[arg(long)]
    pub watch: bool,
    /// Let the plugin open connections and write files. The upstream is still a stub.
    #[arg(long)]
    pub network: bool,
    /// Send the same requests through this other release, and show the differences.
    #[arg(long, value_name = "SOURCE")]
    pub against: Option<PathBuf>,
    /// Do not fail for these intended differences.
    #[arg(
        long,
        value_enum,
        value_name = "EFFECT",
        value_delimiter = ',',
        requires = "against"
    )]
    pub accept: Vec<AcceptArg>,
    #[command(flatten, next_help_heading = "Requests")]
    pub probes: ProbeArgs,
    #[command(flatten)]
    pub source: SourceArgs,
}

fn reword_shared_argument(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "dependencies" => arg.value_name("FIELD=VALUE").long_help(None).help(
            "Fields of the plugin's configuration, as for `kctl config set`. Any other word is a \
             dependency, as for `kctl plugin install`",
        ),
        "probe" => arg
            .long_help(None)
            .help("Send a request like 'GET /path'; repeatable. Default: a GET and a POST to /"),
        _ => arg,
    }
}
