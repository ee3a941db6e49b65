//! Finds the Kong for `kctl plugin try`: this machine's, or else the stand-in.

use kctl_client::{CommandOutcome, plain_note};
use kctl_conf_editor::dialect::Dialect;
use kctl_export::machine_kong::TemporaryKong;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::KongCli;
use kctl_kong::installation::locate;
use kctl_kong::process::utf8_variables;
use kctl_kong::scratch::rehearsal::{Confinement, Rehearser};
use kctl_lint::KongTarget;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::Failure;

use crate::settings;

const STAND_IN_WARNING: &str =
    "▲ no `kong` in PATH: using kctl's stand-in, which has only a part of Kong's API";

pub struct TrialKong {
    pub is_stand_in: bool,
    /// Kong's version, and what depends on it.
    pub dialect: Dialect,
    cli: KongCli,
    /// As `KONG_*` variables.
    settings: Environment,
    kong: TemporaryKong,
}

impl TrialKong {
    /// Fails for a Kong that is broken or too old. Using the stand-in then would hide the problem.
    /// `has_deck_files` decides whether the user's `KONG_ROUTER_FLAVOR` applies.
    pub async fn find(has_deck_files: bool) -> CommandOutcome<Self> {
        let installed = locate::bin().ok();
        let is_stand_in = installed.is_none();
        let kong = match installed {
            Some(bin) => TemporaryKong::of_executable(std::path::absolute(bin)?)?,
            None => {
                plain_note!("{STAND_IN_WARNING}");
                TemporaryKong::of_stand_in()?
            }
        };

        let cli = kong.cli_with_users_variables();
        let dialect = detect_version(&kong).await.map_err(|failure| {
            let message = format!("{}: {}", cli.bin.display(), failure.message);
            Fault::new(failure.code, message).hint("put a Kong 3.x that works first in PATH")
        })?;
        let variables = utf8_variables(std::env::vars_os()).collect();
        let settings = settings::select(variables, has_deck_files);
        if !settings.is_empty() {
            let names = Vec::from_iter(settings.keys().map(String::as_str));
            plain_note!("Using {} from the environment", names.join(", "));
        }
        Ok(Self {
            is_stand_in,
            dialect,
            cli,
            settings,
            kong,
        })
    }

    /// The version for which to resolve and lint the plugin.
    pub fn target(&self) -> KongTarget {
        KongTarget::parse(&self.dialect.version.to_string()).unwrap_or_default()
    }

    /// The user's environment variables that plugins may read.
    pub fn variables(&self) -> &Environment {
        &self.cli.variables
    }

    /// What starts this Kong and sends it requests. `confinement` says if it may use the network.
    pub fn rehearser(&self, confinement: Confinement) -> Rehearser<'_> {
        Rehearser {
            launcher: self
                .kong
                .launcher(&self.cli, self.dialect.clone(), &self.settings),
            confinement,
            // The author sees all that the plugin logs.
            log_level: "debug",
        }
    }
}

async fn detect_version(kong: &TemporaryKong) -> Result<Dialect, Failure> {
    let dialect = kong.adapter.run_version().await?;
    if dialect.is_3_or_later() {
        return Ok(dialect);
    }
    let message = format!(
        "this is Kong {}, but trying a plugin needs 3.0 or later",
        dialect.version
    );
    Err(Failure::new(Code::KONG_VERSION_UNSUPPORTED, message))
}
