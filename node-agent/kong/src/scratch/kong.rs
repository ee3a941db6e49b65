//! Starts a scratch Kong, beside the node's running one.
//!
//! If the node has nginx directives of its own, they are first rewritten so that they touch nothing
//! of the running Kong (invariant I20 in invariants.md).

use std::path::PathBuf;
use std::sync::Arc;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_host::rights::Rights;
use kctl_host::seal::Seal;
use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::launcher::Launcher;
use super::listeners::Entrance;
use super::settings::Settings;
use super::{Scratch, isolation, scratch_failure};
use crate::conf::inheritance::ScratchConfig;
use crate::conf::nginx_conf;
use crate::environment::Environment;
use crate::installation::cli::{KongCli, Template, default_directory};
use crate::logs::error_log::{ErrorLog, LoggedError};
use crate::logs::kong_messages::load_failure_code;

/// One attempt to run a Kong in a scratch prefix.
pub(super) struct ScratchKong<'a> {
    launcher: &'a Launcher<'a>,
    scratch: &'a Scratch,
    /// The listeners through which the agent reaches it.
    entrance: Entrance,
    cli: KongCli,
    conf_path: PathBuf,
    environment: Environment,
}

impl<'a> ScratchKong<'a> {
    /// Writes kong.conf. `config` must listen on `entrance`.
    pub fn new(
        launcher: &'a Launcher<'a>,
        scratch: &'a Scratch,
        config: ScratchConfig,
        entrance: Entrance,
    ) -> Result<Self, Failure> {
        Ok(Self {
            launcher,
            scratch,
            entrance,
            cli: launcher.cli_without_variables(),
            conf_path: scratch.write("kong.conf", &config.conf)?,
            environment: config.environment,
        })
    }

    /// Rewrites nginx's configuration if that is needed, and lets the workers into the directory.
    /// Returns their rights. No plugin runs yet.
    pub async fn prepare(&mut self, settings: &Settings) -> Result<Rights, Failure> {
        let workers_user = if self.needs_isolation(settings) {
            let nginx_conf = self.render_with_entrance().await?;
            self.use_as_template(&nginx_conf)?;
            Some(find_workers_user(&nginx_conf))
        } else {
            settings.workers_user.clone()
        };

        self.scratch
            .admit_workers(&self.cli, workers_user.as_deref())?;
        Ok(self.cli.identity.worker_rights(workers_user.as_deref()))
    }

    /// Runs `kong start`. A `seal` denies this Kong the network and the node's files.
    pub async fn start(&mut self, seal: Option<Arc<Seal>>) -> Result<(), Failure> {
        self.cli.seal = seal;
        self.run_command("start").await
    }

    /// Whether nginx's configuration must be rewritten, because Kong's settings are not enough.
    fn needs_isolation(&self, settings: &Settings) -> bool {
        // The node's own directives may name ports and files of the running Kong.
        if self.cli.template.is_some() || settings.nginx_needs_isolation {
            return true;
        }
        // Its ports must demand a secret header, to keep other local users out. A Kong that cannot
        // inject that check through kong.conf gets it from the rewrite. The rewrite needs
        // `kong prepare`, which only the versions with `ReloadMethod::Reload` have.
        let dialect = &self.launcher.dialect;
        !dialect.can_inject_directives() && dialect.reload_method == ReloadMethod::Reload
    }

    /// Renders an isolated configuration for nginx that listens on the entrance.
    async fn render_with_entrance(&mut self) -> Result<String, Failure> {
        let nginx_conf = self.render_isolated().await?;
        if self.has_required_settings(&nginx_conf) {
            return Ok(nginx_conf);
        }

        // Fall back from the node's template to Kong's own.
        self.cli.template = None;
        self.render_isolated().await
    }

    /// Whether `nginx_conf` has the listener and the Lua path that kctl has set in kong.conf. A
    /// custom template may have fixed values in their place.
    fn has_required_settings(&self, nginx_conf: &str) -> bool {
        if !nginx_conf.contains(&self.entrance.address()) {
            return false;
        }
        match self.entrance {
            Entrance::Ports(..) => true,
            // Only a rehearsal needs the Lua path: it loads a module from the scratch directory.
            Entrance::ProxySocket => {
                nginx_conf.contains(&*self.scratch.lua_path().to_string_lossy())
            }
        }
    }

    /// Lets Kong render nginx's configuration, and returns it rewritten. Reads the
    /// rendered files with the rights of the scratch Kong's user.
    async fn render_isolated(&self) -> Result<String, Failure> {
        self.run_command("prepare").await?;

        let prefix = self.scratch.prefix();
        let dialect = &self.launcher.dialect;
        self.scratch
            .rights
            .act(|| Ok(isolation::isolate(&prefix, &self.entrance, dialect)))
            .map_err(scratch_failure)
    }

    /// Makes `kong start` give `nginx_conf` to nginx unchanged.
    fn use_as_template(&mut self, nginx_conf: &str) -> Result<(), Failure> {
        // The template only includes the text, or Kong would expand it a second time.
        let included = self.scratch.write("isolated.conf", nginx_conf.as_bytes())?;
        let template = format!("include '{}';\n", included.display());
        let path = self
            .scratch
            .write("isolated.template", template.as_bytes())?;
        let prefix = self.scratch.prefix();
        self.cli.template = Some(Template { path, prefix });
        Ok(())
    }

    /// Runs `kong COMMAND` for the scratch prefix. The error quotes Kong's message.
    async fn run_command(&self, command: &str) -> Result<(), Failure> {
        let _span = StepSpan::begin(format!("kong {command}"));
        let conf = self.conf_path.to_string_lossy();
        let prefix = self.scratch.prefix();
        let args = [command, "-c", &conf, "-p", &prefix.to_string_lossy()];
        let directory = match self.entrance {
            Entrance::Ports(..) => default_directory(),
            // The socket has a relative name, so nginx creates it in its working directory.
            Entrance::ProxySocket => &prefix,
        };
        let output = self
            .cli
            .run_in(directory, &args, &self.environment, self.launcher.timeout)
            .await?;
        if output.succeeded() {
            return Ok(());
        }
        let code = load_failure_code(&output.error_message(), Code::PREFLIGHT_FAILED);
        Err(Failure::new(code, output.failure_reason()))
    }

    pub fn error_log(&self) -> PathBuf {
        self.scratch.prefix().join("logs/error.log")
    }

    pub fn read_error_log(&self) -> Vec<LoggedError> {
        ErrorLog::from_start(&self.error_log()).poll()
    }
}

/// The value of the top-level `user` directive, or nginx's default.
fn find_workers_user(text: &str) -> String {
    nginx_conf::parse(text)
        .into_iter()
        .find(|directive| directive.name == "user" && directive.context.is_empty())
        .map_or_else(|| "nobody".into(), |directive| directive.args.join(" "))
}
