//! The arguments and help texts of `kctl plugin try`.

use std::path::PathBuf;

use clap::{Arg, Args};
use kctl_client::options::{AcceptArg, ProbeArgs};
use kctl_install::source::args::SourceArgs;
use kctl_lint::{RuleOverride, parse_policy};

#[derive(Clone, Debug, Args)]
#[command(mut_args = reword_shared_argument)]
pub struct TryArgs {
    /// decK file with routes, consumers and configurations, or a directory with such files; `-` for
    /// standard input; repeatable.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Show the values of `DECK_` variables, and secrets in errors and logs, instead of `****`.
    #[arg(long)]
    pub show_env_values: bool,
    /// Fail for the errors of invented requests too.
    #[arg(long)]
    pub strict: bool,
    /// Write which lines ran to this file, in the format LCOV.
    #[arg(long, value_name = "FILE")]
    pub lcov: Option<PathBuf>,
    /// Repeat after each edit of the sources, until Ctrl-C.
    #[arg(long)]
    pub watch: bool,
    /// Let the plugin open connections and write files. The upstream is still a stub.
    #[arg(long)]
    pub network: bool,
    /// Write the requests and their results to this file, for --against.
    #[arg(long, value_name = "FILE", conflicts_with = "against")]
    pub save: Option<PathBuf>,
    /// Show the differences from another release of the first plugin, or from a file of --save.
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
    /// Body of the probes; `@FILE` reads it from a file.
    #[arg(
        long,
        value_name = "TEXT",
        requires = "probe",
        allow_hyphen_values = true,
        help_heading = "Requests"
    )]
    pub probe_body: Option<String>,
    /// Change the level of a rule to error, warning, note or off; repeatable.
    #[arg(long, value_name = "RULE=LEVEL", value_parser = parse_policy, value_delimiter = ',')]
    #[arg(help_heading = "Linter")]
    pub policy: Vec<RuleOverride>,
    /// Skip the linter.
    #[arg(long, help_heading = "Linter")]
    pub no_lint: bool,
    #[command(flatten)]
    pub source: SourceArgs,
}

fn reword_shared_argument(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "dependencies" => arg.value_name("FIELD=VALUE").long_help(None).help(
            "Fields of the plugin's configuration, as for `kctl config set`. Any other word is a \
             further plugin or a dependency, as for `kctl plugin install`",
        ),
        "probe" => arg.long_help(None).help(
            "Send a request like 'GET /path', or 'GET /path 401' with its expected status; \
             repeatable. Further lines are its headers, an empty line, and its body. Default: a \
             GET and a POST",
        ),
        _ => arg,
    }
}
