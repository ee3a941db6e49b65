//! The flags that every command has. The doc comments on them are their help texts.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use clap_complete::{ArgValueCandidates, CompletionCandidate};

use crate::context;

#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Format of the results on standard output.
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        help_heading = "Output"
    )]
    pub output: Option<OutputFormat>,
    /// Also print the steps that went well, and all figures.
    #[arg(short, long, global = true, help_heading = "Output")]
    pub verbose: bool,
    /// Print lists without their header row.
    #[arg(long, global = true, help_heading = "Output")]
    pub no_headers: bool,
    /// gRPC URL of a control plane member; repeatable.
    #[arg(
        long,
        global = true,
        env = "KCTL_SERVER",
        value_name = "URL",
        value_delimiter = ',',
        help_heading = "Connection"
    )]
    pub server: Vec<String>,
    /// Named control plane from the configuration file.
    #[arg(
        long,
        global = true,
        env = "KCTL_CONTEXT",
        value_name = "NAME",
        help_heading = "Connection",
        add = complete_contexts()
    )]
    pub context: Option<String>,
    /// Allow unencrypted connections to other machines, also for downloads.
    #[arg(
        long,
        global = true,
        env = "KCTL_INSECURE",
        help_heading = "Connection"
    )]
    pub insecure: bool,
    /// Work on the Kong of this machine, without a cluster or an agent.
    #[arg(long, global = true, help_heading = "One Kong")]
    pub local: bool,
    /// With --local: configuration file that Kong is started with. Default: as last time, as in its
    /// start command, or /etc/kong/kong.conf.
    #[arg(long, global = true, value_name = "FILE", help_heading = "One Kong")]
    pub conf: Option<PathBuf>,
    /// With --local: prefix directory of Kong. Default: as last time, as in kong.conf, or that of
    /// the running Kong.
    #[arg(long, global = true, value_name = "DIR", help_heading = "One Kong")]
    pub prefix: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    #[value(alias = "human")]
    Table,
    Wide,
    Json,
    Yaml,
    Jsonl,
    Name,
    /// SARIF 2.1.0; `kctl plugin lint` only.
    Sarif,
    /// For a comment on a pull request; `kctl diff` only.
    Markdown,
}

/// Offers the names of the user's contexts to the shell.
pub fn complete_contexts() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let file = context::load_file().unwrap_or_default();
        let mut names = Vec::from_iter(file.contexts.into_keys());
        alphanumeric_sort::sort_str_slice(&mut names);
        names.into_iter().map(CompletionCandidate::new).collect()
    })
}
