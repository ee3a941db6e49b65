//! Finds the Kong of a trial: this machine's, or else the stand-in.

use std::env;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kctl_agent_core::gateway::Preflight;
use kctl_conf_editor::dialect::Dialect;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::installation::locate;
use kctl_kong::scratch::preflight::PreflightRunner;
use kctl_kong::scratch::rehearsal::{Confinement, Rehearser};
use kctl_kong_adapter::{Kong, Limits};
use kctl_lint::KongTarget;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::spec::Failure;
use tempfile::TempDir;

use crate::commands::plugin::machine_kong;
use crate::fail::Outcome;

/// The user's `KONG_*` settings are meant for another Kong, so a trial takes none of them.
static NO_SETTINGS: Environment = Environment::new();

pub struct TrialKong {
    pub is_stand_in: bool,
    pub dialect: Dialect,
    cli: Cli,
    prefix: PathBuf,
    work_dir: TempDir,
}

impl TrialKong {
    /// A Kong that is broken or too old is an error. The stand-in would hide that in a test.
    pub async fn find() -> Outcome<Self> {
        let work_dir = machine_kong::create_work_dir()?;
        let installed = locate::bin().ok();
        let is_stand_in = installed.is_none();
        let bin = match installed {
            Some(bin) => std::path::absolute(bin)?,
            None => link_stand_in(work_dir.path())?,
        };

        let config = machine_kong::configure(bin, work_dir.path());
        let gateway = Kong::without_cleanup(config.clone(), Limits::default());
        let mut identity = Arc::unwrap_or_clone(gateway.identity());
        identity.variables = identity.likely_variables();
        let cli = Cli::new(&config.bin, Arc::new(identity));
        let dialect = detect_version(&gateway).await.map_err(|failure| {
            let message = format!("{}: {}", cli.bin.display(), failure.message);
            Fault::new(failure.code, message).hint("put a Kong 3.x that works first in PATH")
        })?;
        Ok(Self {
            is_stand_in,
            dialect,
            cli,
            prefix: config.prefix,
            work_dir,
        })
    }

    pub fn target(&self) -> KongTarget {
        KongTarget::parse(&self.dialect.version.to_string()).unwrap_or_default()
    }

    /// The user's environment variables that plugins may read.
    pub fn variables(&self) -> &Environment {
        &self.cli.variables
    }

    pub fn rehearser(&self, confinement: Confinement) -> Rehearser<'_> {
        let limits = Limits::default();
        let runner = PreflightRunner {
            cli: &self.cli,
            prefix: &self.prefix,
            environment: &NO_SETTINGS,
            mode: Preflight::Boot,
            always_boot: true,
            timeout: limits.command,
            required_memory: limits.scratch_memory,
            dialect: self.dialect.clone(),
            // Lua also searches this directory. In the author's, it would find modules that the
            // release lacks.
            working_dir: self.work_dir.path(),
            declarative_file: None,
            new_declarative_text: None,
            save_schemas: None,
            existing_configs: &[],
        };
        Rehearser {
            runner,
            confinement,
            log_level: "debug",
        }
    }
}

/// This executable is the stand-in when it is called `kong`.
fn link_stand_in(dir: &Path) -> Outcome<PathBuf> {
    eprintln!("▲ no `kong` in PATH: using kctl's stand-in, which has only a part of Kong's API");
    let link = dir.join("kong");
    symlink(env::current_exe()?, &link)?;
    Ok(link)
}

async fn detect_version(gateway: &Kong) -> Result<Dialect, Failure> {
    let dialect = gateway.run_version().await?;
    if dialect.is_3_or_later() {
        return Ok(dialect);
    }
    let message = format!(
        "this is Kong {}, but trying a plugin needs 3.0 or later",
        dialect.version
    );
    Err(Failure::new(Code::KONG_VERSION_UNSUPPORTED, message))
}
