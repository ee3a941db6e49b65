//! The arguments and help texts of `kctl dashboard`.

use clap::Args;

#[derive(Debug, Args)]
pub struct DashboardArgs {
    /// Port on 127.0.0.1. Default: a free port.
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// Print the link; do not open a browser.
    #[arg(long)]
    pub no_open: bool,
}
