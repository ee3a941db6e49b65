//! Runs the two checks of a preflight, and decides whether the list of plugins passes.
//!
//! The parse check runs `kong config parse`. The boot check starts a scratch Kong, which is more
//! reliable, but needs memory and perhaps a licence. The caller's [`Rigor`] says which check is
//! required. The first rule that applies decides:
//!
//! 1. The parse check rejects the node's declarative file: the list fails. If the reason is only a
//!    missing licence, rule 3 applies instead.
//! 2. The parse check passes, and no boot check is required: the list passes.
//! 3. Memory or a licence is missing: the parse check decides, and the result says so.
//! 4. The boot check decides. A failing `init_worker` counts only with [`Rigor::StrictBoot`], or if
//!    the parse check has rejected the plugins too.
//!
//! To save time, a required boot check may run before or beside the parse check.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, PreflightCheck};

use super::parse::ParseOutcome;
use super::{PreflightDepth, PreflightRunner, Rigor};
use crate::logs::kong_messages;
use crate::scratch::memory;
use crate::scratch::settings::Settings;
use crate::scratch::share::{self, MIB};

/// The state of the boot check when the parse check has ended.
enum BootCheck {
    NotRunYet,
    Finished(Result<PreflightDepth, Failure>),
}

impl PreflightRunner<'_> {
    /// Runs the checks in the quickest order. If the list passes, [`PreflightDepth`] says which
    /// check it has really passed.
    pub(super) async fn run_checks(&self, settings: &Settings) -> Result<PreflightDepth, Failure> {
        let config = settings.for_parse();
        let will_boot = self.is_boot_required(settings) && self.has_memory_for_boot();
        // Without a declarative file, a successful boot makes the parse check needless.
        if will_boot && self.declarative_file.is_none() {
            let failure = match self.boot(settings).await {
                Ok(checked) => return Ok(checked),
                Err(failure) => failure,
            };
            if self.is_final(&failure) {
                return Err(settings.add_environment_hint(failure));
            }
            let parsed = self.parse(&config).await?;
            self.conclude(settings, parsed, BootCheck::Finished(Err(failure)))
                .await
        } else if will_boot && share::can_overlap() {
            // Both checks are needed, and the machine has room to run them at the same time.
            let (parsed, booted) = tokio::join!(self.parse(&config), self.boot(settings));
            self.conclude(settings, parsed?, BootCheck::Finished(booted))
                .await
        } else {
            let parsed = self.parse(&config).await?;
            self.conclude(settings, parsed, BootCheck::NotRunYet).await
        }
    }

    fn has_memory_for_boot(&self) -> bool {
        memory::available() > self.launcher.required_memory
    }

    /// Applies the rules at the top of this file. Runs the boot check if they still need it.
    async fn conclude(
        &self,
        settings: &Settings,
        parsed: ParseOutcome,
        boot_check: BootCheck,
    ) -> Result<PreflightDepth, Failure> {
        // The boot check cannot overrule a rejected file, because its Kong starts without the file.
        if let Some(file) = self.declarative_file
            && let ParseOutcome::ConfigsRejected(reason) = &parsed
        {
            if kong_messages::is_about_licence(reason) {
                return self
                    .decide_without_boot(settings, parsed, missing_licence())
                    .await;
            }
            let message = format!("Kong rejects {}: {reason}", file.display());
            return Err(Failure::new(Code::DECLARATIVE_CONFIG_INVALID, message));
        }
        if parsed == ParseOutcome::Passed && !self.is_boot_required(settings) {
            return Ok(PreflightDepth::by(PreflightCheck::Parsed));
        }

        let boot_result = match boot_check {
            BootCheck::Finished(result) => result,
            BootCheck::NotRunYet if !self.has_memory_for_boot() => {
                return self
                    .decide_without_boot(settings, parsed, self.lack_of_memory())
                    .await;
            }
            BootCheck::NotRunYet => self.boot(settings).await,
        };
        match boot_result {
            Ok(checked) => Ok(checked),
            Err(failure) if self.is_tolerated(&failure, &parsed) => {
                Ok(PreflightDepth::by(PreflightCheck::Parsed))
            }
            Err(failure) if is_missing_licence(&failure) => {
                self.decide_without_boot(settings, parsed, missing_licence())
                    .await
            }
            Err(failure) => Err(settings.add_environment_hint(failure)),
        }
    }

    fn is_boot_required(&self, settings: &Settings) -> bool {
        // Only a started Kong loads the plugins in the stream subsystem too.
        self.rigor != Rigor::Parse || settings.has_stream_listener
    }

    /// Whether the list fails whatever the parse check would say.
    fn is_final(&self, boot_failure: &Failure) -> bool {
        self.rigor == Rigor::StrictBoot && !is_missing_licence(boot_failure)
    }

    /// Some plugins need the real node in `init_worker`. Except with `StrictBoot`, it is enough
    /// that the parse check loaded the plugins and that Kong started.
    fn is_tolerated(&self, boot_failure: &Failure, parsed: &ParseOutcome) -> bool {
        boot_failure.code == Code::INIT_WORKER_FAILED
            && self.rigor != Rigor::StrictBoot
            && !matches!(parsed, ParseOutcome::PluginsRejected(_))
    }

    fn lack_of_memory(&self) -> Failure {
        let message = format!(
            "the memory limit leaves less than {} MiB for a scratch Kong, or for the new workers \
             of a reload",
            self.launcher.required_memory / MIB
        );
        Failure::new(Code::NO_PREFLIGHT, message)
    }
}

fn missing_licence() -> Failure {
    Failure::new(
        Code::SCRATCH_UNLICENSED,
        "a scratch Kong lacks the licence of Kong Enterprise",
    )
}

fn is_missing_licence(failure: &Failure) -> bool {
    // `CONFIG_BREAKS` is about a plugin's configuration, even if its text mentions a licence.
    failure.code != Code::CONFIG_BREAKS && kong_messages::is_about_licence(&failure.message)
}
