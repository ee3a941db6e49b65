//! The boot check: starts a scratch Kong with a list of plugins, examines it, and kills it.
//!
//! A *scratch Kong* is a second Kong in a temporary prefix, beside the node's running one.
//!
//! 1. Choose free ports, and a secret that closes them to other local users.
//! 2. If the node has nginx directives of its own, rewrite them so that they touch nothing of the
//!    running Kong (invariant I20 in ARCHITECTURE.md).
//! 3. Run `kong start`, and wait for the Admin API.
//! 4. Read the error log, save the plugins' schemas, and validate the existing configurations.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::try_join_all;
use kctl_conf_editor::dialect::ReloadMethod;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use tokio::time::Instant;

use super::PreflightRunner;
use super::settings::Settings;
use crate::gateway::admin_api::AdminApi;
use crate::gateway::admin_api::listen::Endpoint;
use crate::gateway::conf::effective::Environment;
use crate::gateway::conf::nginx_conf;
use crate::gateway::installation::cli::{Cli, Template};
use crate::gateway::logs::error_log::{ErrorLog, LoggedError};
use crate::gateway::logs::kong_messages::{load_failure_code, quote};
use crate::gateway::logs::load_errors::{find_init_failure, find_runtime_error};
use crate::gateway::process::ProcessTree;
use crate::gateway::scratch::listeners::Listeners;
use crate::gateway::scratch::secret::Secret;
use crate::gateway::scratch::{Scratch, isolation, scratch_failure};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A port that was free may be taken a moment later, so a start is retried with other ports.
const MAX_ATTEMPTS: usize = 3;

impl PreflightRunner<'_> {
    /// Runs the boot check. No process of the scratch Kong is left afterwards.
    pub(super) async fn boot(&self, settings: &Settings) -> Result<(), Failure> {
        let mut attempt = 1;
        loop {
            let scratch = Scratch::for_nginx(self.prefix, self.cli)?;
            let result = self.boot_in(&scratch, settings).await;
            scratch.stop().await;

            match result {
                Err(failure) if is_port_clash(&failure) && attempt < MAX_ATTEMPTS => attempt += 1,
                result => return result,
            }
        }
    }

    async fn boot_in(&self, scratch: &Scratch, settings: &Settings) -> Result<(), Failure> {
        let mut kong = ScratchKong::configure(self, scratch, settings)?;
        kong.start(settings).await?;

        let api = kong.admin_api();
        let first_answer = wait_for_admin_api(&api, &scratch.prefix(), self.timeout).await;
        let logged_errors = kong.read_error_log();
        let init_failure = find_init_failure(&logged_errors);
        if let Err(failure) = first_answer {
            return Err(
                init_failure.unwrap_or_else(|| explain_api_failure(failure, &logged_errors))
            );
        }

        if let Some((schema_store, plugins)) = self.save_schemas {
            schema_store.learn(&api, plugins).await;
        }
        let validation = self.validate_existing_configs(&api).await;
        // A rejected configuration is reported first. The caller may tolerate a failed
        // `init_worker`, and would then never learn of the configuration.
        if let Err(failure) = &validation
            && failure.code == Code::CONFIG_BREAKS
        {
            return validation;
        }
        match init_failure {
            Some(failure) => Err(failure),
            None => validation,
        }
    }

    async fn validate_existing_configs(&self, api: &AdminApi) -> Result<(), Failure> {
        try_join_all(
            self.existing_configs
                .iter()
                .map(|configs| configs.validate(api)),
        )
        .await?;
        Ok(())
    }
}

/// One attempt to run a Kong in a scratch prefix.
struct ScratchKong<'a> {
    runner: &'a PreflightRunner<'a>,
    scratch: &'a Scratch,
    listeners: Listeners,
    secret: Secret,
    cli: Cli,
    conf_path: PathBuf,
    environment: Environment,
}

impl<'a> ScratchKong<'a> {
    /// Chooses the ports and the secret, and writes kong.conf.
    fn configure(
        runner: &'a PreflightRunner<'a>,
        scratch: &'a Scratch,
        settings: &Settings,
    ) -> Result<Self, Failure> {
        let listeners = Listeners::on_free_ports()?;
        let secret = Secret::generate();

        let mut config = settings.for_boot(&listeners);
        if runner.dialect.can_inject_directives() {
            for server in ["admin", "status", "proxy"] {
                let (key, value) = secret.setting(server);
                config.set(&key, value);
            }
        }

        Ok(Self {
            runner,
            scratch,
            listeners,
            secret,
            cli: runner.cli_without_variables(),
            conf_path: scratch.write("kong.conf", &config.conf)?,
            environment: config.environment,
        })
    }

    /// Runs `kong start`, with a rewritten configuration for nginx if that is needed.
    async fn start(&mut self, settings: &Settings) -> Result<(), Failure> {
        let workers_user = if self.needs_isolation(settings) {
            let nginx_conf = self.render_with_admin_api().await?;
            self.use_as_template(&nginx_conf)?;
            Some(find_workers_user(&nginx_conf))
        } else {
            settings.workers_user.clone()
        };

        self.scratch
            .admit_workers(&self.cli, workers_user.as_deref())?;
        self.run_command("start").await
    }

    /// Whether nginx's configuration must be rewritten, because Kong's settings are not enough.
    fn needs_isolation(&self, settings: &Settings) -> bool {
        let dialect = &self.runner.dialect;
        // An old Kong has no setting that can carry the secret, so the rewrite adds it. That takes
        // `kong prepare`, which the oldest versions lack.
        let has_prepare_command = dialect.reload_method == ReloadMethod::Reload;
        let needs_rewrite_for_secret = has_prepare_command && !dialect.can_inject_directives();
        self.cli.template.is_some() || settings.nginx_needs_isolation || needs_rewrite_for_secret
    }

    /// Renders an isolated configuration for nginx that serves the Admin API.
    async fn render_with_admin_api(&mut self) -> Result<String, Failure> {
        let nginx_conf = self.render_isolated().await?;
        if nginx_conf.contains(&self.listeners.admin) {
            return Ok(nginx_conf);
        }

        // The node's template ignores `admin_listen`, so fall back to Kong's own template.
        self.cli.template = None;
        self.render_isolated().await
    }

    /// Lets Kong render nginx's configuration, and returns it rewritten as in step 2. Reads the
    /// rendered files with the rights of the scratch Kong's user.
    async fn render_isolated(&self) -> Result<String, Failure> {
        self.run_command("prepare").await?;

        let prefix = self.scratch.prefix();
        let dialect = &self.runner.dialect;
        self.scratch
            .rights
            .act(|| {
                Ok(isolation::isolate(
                    &prefix,
                    &self.listeners,
                    &self.secret,
                    dialect,
                ))
            })
            .map_err(|error| scratch_failure(&error))
    }

    /// Makes `kong start` give `nginx_conf` to nginx unchanged.
    fn use_as_template(&mut self, nginx_conf: &str) -> Result<(), Failure> {
        // The template only includes the text, or Kong would expand it a second time.
        let included = self.scratch.write("isolated.conf", nginx_conf.as_bytes())?;
        let template = format!("include '{}';\n", included.display());
        self.cli.template = Some(Template {
            path: self
                .scratch
                .write("isolated.template", template.as_bytes())?,
            prefix: self.scratch.prefix(),
        });
        Ok(())
    }

    /// Runs `kong COMMAND` for the scratch prefix. The error quotes Kong's message.
    async fn run_command(&self, command: &str) -> Result<(), Failure> {
        let conf = self.conf_path.to_string_lossy();
        let prefix = self.scratch.prefix();
        let args = [command, "-c", &conf, "-p", &prefix.to_string_lossy()];
        let output = self
            .cli
            .run(&args, &self.environment, self.runner.timeout)
            .await?;
        if output.succeeded() {
            return Ok(());
        }
        let code = load_failure_code(&output.error_message(), Code::PREFLIGHT_FAILED);
        Err(Failure::new(code, output.failure_reason()))
    }

    fn admin_api(&self) -> AdminApi {
        let endpoint = Endpoint::plain(([127, 0, 0, 1], self.listeners.admin_port).into());
        AdminApi::new(endpoint, self.runner.timeout).with_secret(self.secret.clone())
    }

    fn read_error_log(&self) -> Vec<LoggedError> {
        ErrorLog::from_start(&self.scratch.prefix().join("logs/error.log")).poll()
    }
}

/// Waits for the first answer of the Kong in `prefix`.
#[expect(clippy::disallowed_methods, reason = "it reads the clock")]
async fn wait_for_admin_api(
    api: &AdminApi,
    prefix: &Path,
    timeout: Duration,
) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    loop {
        match api.root().await {
            Ok(_) => return Ok(()),
            // A refusal also shows that the workers run.
            Err(failure) if failure.code == Code::ADMIN_API_REFUSED => return Ok(()),
            Err(failure) if failure.code == Code::ADMIN_API_UNREACHABLE => {}
            Err(failure) => return Err(failure),
        }

        if ProcessTree::of(prefix).is_none() {
            let message = "Kong exited without a message while it loaded this list; \
                a plugin may call os.exit";
            return Err(Failure::new(Code::PREFLIGHT_FAILED, message));
        }
        if Instant::now() > deadline {
            let message =
                format!("the scratch Kong did not answer within {timeout:?} and was stopped");
            return Err(Failure::new(Code::KONG_HANGS, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Replaces a failure of the Admin API with the Lua error that caused it, if Kong logged one.
fn explain_api_failure(failure: Failure, logged_errors: &[LoggedError]) -> Failure {
    match find_runtime_error(logged_errors) {
        Some(message) if failure.code != Code::KONG_HANGS => {
            Failure::new(Code::ADMIN_API_BROKEN, quote(&message))
        }
        _ => failure,
    }
}

/// The value of the top-level `user` directive, or nginx's default.
fn find_workers_user(text: &str) -> String {
    nginx_conf::parse(text)
        .into_iter()
        .find(|directive| directive.name == "user" && directive.context.is_empty())
        .map_or_else(|| "nobody".into(), |directive| directive.args.join(" "))
}

fn is_port_clash(failure: &Failure) -> bool {
    failure.message.contains("Address already in use")
}
