//! The boot check: starts a scratch Kong with a list of plugins, examines it, and kills it.
//!
//! 1. Choose free ports, and a secret that closes them to other local users.
//! 2. Start Kong, and wait for the Admin API.
//! 3. Read the error log, save the plugins' schemas, and validate the existing configurations.
//! 4. If an `init_worker` has failed, start again to learn whether it only lacks the database.

use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use kctl_protocol::codes::Code;
use kctl_protocol::runtime::{Poller, TimedOut};
use kctl_protocol::spec::{Failure, PreflightCheck};

use super::{PreflightDepth, PreflightRunner, Rigor};
use crate::admin_api::AdminApi;
use crate::admin_api::listen::Endpoint;
use crate::admin_api::secret::Secret;
use crate::conf::inheritance::ScratchConfig;
use crate::logs::error_log::LoggedError;
use crate::logs::kong_messages::quote;
use crate::logs::load_errors::{find_runtime_error, find_scratch_init_failure};
use crate::phrases;
use crate::process::ProcessTree;
use crate::scratch::kong::ScratchKong;
use crate::scratch::listeners::{Entrance, Listeners};
use crate::scratch::settings::Settings;
use crate::scratch::{Scratch, cpu};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A port that was free may be taken a moment later, so a start is retried with other ports.
const MAX_ATTEMPTS: usize = 3;
/// Lua code that ignores an error in `init_worker` if it follows a failed use of the database.
const WITHOUT_DATABASE: &[u8] = include_bytes!("without_database.lua");

/// Which errors of `init_worker` a scratch Kong ignores.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ignore {
    /// Kong runs without any code of kctl.
    Nothing,
    MissingDatabase,
}

impl PreflightRunner<'_> {
    /// Runs the boot check. The result says whether Kong started fully, or only when the missing
    /// database was ignored. No process of the scratch Kong is left afterwards.
    pub(super) async fn boot(&self, settings: &Settings) -> Result<PreflightDepth, Failure> {
        let Err(failure) = self.boot_on_free_ports(settings, Ignore::Nothing).await else {
            return Ok(PreflightDepth::by(PreflightCheck::Booted));
        };
        let may_need_database = failure.code == Code::INIT_WORKER_FAILED && settings.lacks_database;
        // Only a strict check needs a second start to learn why `init_worker` has failed. For the
        // others, the caller decides whether to tolerate the failure, whatever its cause.
        if !may_need_database || self.rigor != Rigor::StrictBoot {
            return Err(failure);
        }
        match self
            .boot_on_free_ports(settings, Ignore::MissingDatabase)
            .await
        {
            Ok(()) => Ok(PreflightDepth::by(PreflightCheck::BootedWithoutDatabase)),
            // The first error may have hidden a real one of another plugin.
            Err(real) if real.code == Code::INIT_WORKER_FAILED => Err(real),
            Err(_) => Err(failure),
        }
    }

    async fn boot_on_free_ports(&self, settings: &Settings, ignore: Ignore) -> Result<(), Failure> {
        let mut attempt = 1;
        loop {
            let scratch = Scratch::for_nginx(self.launcher.prefix, self.launcher.cli)?;
            let result = self.boot_in(&scratch, settings, ignore).await;
            scratch.stop().await;

            match result {
                Err(failure) if is_port_clash(&failure) && attempt < MAX_ATTEMPTS => attempt += 1,
                result => return result,
            }
        }
    }

    async fn boot_in(
        &self,
        scratch: &Scratch,
        settings: &Settings,
        ignore: Ignore,
    ) -> Result<(), Failure> {
        let listeners = Listeners::on_free_ports()?;
        let secret = Secret::generate();
        let mut config = self.build_boot_config(settings, &listeners, &secret);
        if ignore == Ignore::MissingDatabase {
            // Under this name, nginx loads it in place of Kong's main module.
            scratch.write("kong.lua", WITHOUT_DATABASE)?;
            settings.prepend_lua_path(&mut config, &scratch.lua_path());
        }
        let endpoint = Endpoint::plain(([127, 0, 0, 1], listeners.admin_port).into());
        // A Kong with less than a whole processor gets more time.
        let timeout = cpu::stretch(self.launcher.timeout);
        let api = AdminApi::new(endpoint, timeout).with_secret(secret.clone());

        let entrance = Entrance::Ports(listeners, secret);
        let mut kong = ScratchKong::new(&self.launcher, scratch, config, entrance)?;
        kong.prepare(settings).await?;
        // Unlike the Kong of a rehearsal, this one may use the network and the node's files.
        let no_sandbox = None;
        kong.start(no_sandbox).await?;

        self.examine(&kong, scratch, &api).await
    }

    /// The settings of a Kong that listens on `listeners`, and demands `secret` there.
    fn build_boot_config(
        &self,
        settings: &Settings,
        listeners: &Listeners,
        secret: &Secret,
    ) -> ScratchConfig {
        let mut config = settings.for_boot(listeners);
        // For an older Kong, `ScratchKong::prepare` writes the secret into nginx's configuration.
        if self.launcher.dialect.can_inject_directives() {
            for server in ["admin", "status", "proxy"] {
                let (key, value) = secret.setting(server);
                config.set(&key, value);
            }
        }
        config
    }

    /// Checks that the started Kong answers, accepts the existing configurations, and has
    /// initialized its worker.
    async fn examine(
        &self,
        kong: &ScratchKong<'_>,
        scratch: &Scratch,
        api: &AdminApi,
    ) -> Result<(), Failure> {
        let first_answer = wait_for_admin_api(api, &scratch.prefix(), self.launcher.timeout).await;
        let logged_errors = kong.read_error_log();
        let init_failure = find_scratch_init_failure(&logged_errors);
        if let Err(failure) = first_answer {
            return Err(
                init_failure.unwrap_or_else(|| explain_api_failure(failure, &logged_errors))
            );
        }

        if let Some((schema_store, plugins)) = self.save_schemas {
            schema_store.learn(api, plugins).await;
        }
        let all_configs = self.existing_configs.iter();
        let validation = try_join_all(all_configs.map(|configs| configs.validate(api))).await;
        match (validation, init_failure) {
            // A rejected configuration comes first. The caller may tolerate a failed `init_worker`,
            // and would then never learn of the configuration.
            (Err(rejection), _) if rejection.code == Code::CONFIG_BREAKS => Err(rejection),
            (_, Some(init_failure)) => Err(init_failure),
            (validation, None) => validation.map(drop),
        }
    }
}

/// Waits for the first answer of the Kong in `prefix`.
async fn wait_for_admin_api(
    api: &AdminApi,
    prefix: &Path,
    timeout: Duration,
) -> Result<(), Failure> {
    let timeout = cpu::stretch(timeout);
    let poller = Poller::every(POLL_INTERVAL).for_at_most(timeout);
    loop {
        match api.root().await {
            Ok(_) => return Ok(()),
            // Kong has answered, though only to deny access. That too shows that its workers run.
            Err(failure) if failure.code == Code::ADMIN_API_REFUSED => return Ok(()),
            Err(failure) if failure.code == Code::ADMIN_API_UNREACHABLE => {}
            Err(failure) => return Err(failure),
        }

        if ProcessTree::of(prefix).is_none() {
            let message = "Kong exited without a message while it loaded this list; \
                a plugin may call os.exit";
            return Err(Failure::new(Code::PREFLIGHT_FAILED, message));
        }
        if let Err(TimedOut) = poller.pause().await {
            let message =
                format!("the scratch Kong did not answer within {timeout:.0?} and was stopped");
            return Err(Failure::new(Code::KONG_HANGS, message));
        }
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

fn is_port_clash(failure: &Failure) -> bool {
    failure.message.contains(phrases::ADDRESS_IN_USE)
}
