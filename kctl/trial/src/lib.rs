//! `kctl plugin try`: sends requests through plugins in a temporary Kong. One such run is a
//! trial. It uses the code with which an agent rehearses an upgrade.
//!
//! | Module | Job |
//! |---|---|
//! | [`input`], [`probes`], [`files`] | Check the command line, pack the sources, read decK files |
//! | [`kong`], [`settings`] | Find this machine's Kong, or else the stand-in, and choose its settings |
//! | [`lint`], [`staged`] | Check the releases, and put them where Kong can load them |
//! | [`prepared`], [`gateway`], [`fields`], [`plan`] | Make up the gateway and the requests |
//! | [`requests`], [`verdict`], [`reach`], [`start_error`] | Decide what fails a trial |
//! | [`report`], [`exchange`], [`log`], [`lines`] | Select what the author sees |
//! | [`output`], [`text`], [`summary`] | Format it |
//! | [`saved`] | Saves requests and their results to a file, and compares with it |
//! | [`watch`] | Waits for edits |
//!
//! May use: `kctl-apply`, `kctl-client`, `kctl-conf-editor`, `kctl-export`, `kctl-install`,
//! `kctl-kong`, `kctl-kong-config`, `kctl-lint`, `kctl-net`, `kctl-package`, `kctl-protocol`,
//! `kctl-rehearsal`, `kctl-router`, `kctl-source`.

pub mod args;
mod exchange;
mod fields;
mod files;
mod gateway;
mod input;
mod kong;
mod lines;
mod lint;
mod log;
mod output;
mod plan;
mod prepared;
mod probes;
mod reach;
mod report;
mod requests;
mod saved;
mod settings;
mod staged;
mod start_error;
mod summary;
mod text;
mod verdict;
mod watch;

use kctl_apply::environment::EnvValues;
use kctl_client::output::{Printer, report_error};
use kctl_client::{CliError, CommandOutcome, file, plain_note};
use kctl_export::machine_kong::{create_work_dir, unless_interrupted};
use kctl_install::source::NewLock;
use kctl_kong::scratch::rehearsal::{Rehearser, ScratchSide, StartError};
use kctl_protocol::digest::Digest;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::Run;

use args::TryArgs;
use files::DeckFiles;
use input::{Packed, TrialInput};
use kong::TrialKong;
use prepared::Prepared;
use report::{TrialReference, TrialReport};
use saved::{SavedFile, TrialSession};
use staged::Staged;
use watch::Watcher;

pub async fn run(printer: &Printer, args: &TryArgs) -> CommandOutcome {
    let saved_file = match &args.against {
        Some(against) => SavedFile::find(against)?,
        None => None,
    };
    let args = match &saved_file {
        Some(saved_file) => saved_file.complete(args)?,
        None => args.clone(),
    };
    let input = TrialInput::of(&args)?;
    if let Some(path) = &args.save {
        saved::check_target(path)?;
    }
    if let Some(path) = &args.lcov {
        file::ensure_writable(path, "--lcov")?;
    }
    unless_interrupted(async {
        let trial = Trial {
            printer,
            args: &args,
            input,
            saved_file,
            kong: TrialKong::find(!args.files.is_empty()).await?,
        };
        if args.watch {
            trial.repeat_after_edits().await
        } else {
            trial.run(&trial.pack().await?).await
        }
    })
    .await
}

/// What packing the sources gave. `--watch` compares this to see whether an edit matters.
#[derive(PartialEq)]
enum Contents {
    Packed(Vec<Digest>, Option<DeckFiles>),
    PackError(String),
}

struct Trial<'a> {
    printer: &'a Printer,
    args: &'a TryArgs,
    input: TrialInput,
    /// Set if `--against` names a file of `--save`, rather than a release.
    saved_file: Option<SavedFile>,
    kong: TrialKong,
}

impl Trial<'_> {
    async fn pack(&self) -> CommandOutcome<Packed> {
        self.input.pack(self.kong.target()).await
    }

    async fn repeat_after_edits(&self) -> CommandOutcome {
        let mut watcher = Watcher::new(self.input.local_paths())?;
        let mut last_contents = None;
        loop {
            let packed = self.pack().await;
            // Run again only if packing gives other contents or another error. Other files change
            // too, such as an editor's backups or this command's own output.
            let contents = match &packed {
                Ok(packed) => Contents::Packed(packed.digests(), packed.files.clone()),
                Err(error) => Contents::PackError(format!("{error:?}")),
            };
            if last_contents.as_ref() != Some(&contents) {
                last_contents = Some(contents);
                self.run_and_print_error(packed).await?;
                plain_note!("… waiting for an edit; Ctrl-C stops\n");
            }
            watcher.wait_for_edit().await;
        }
    }

    /// Prints an error instead of returning it, because the next edit may fix it. Fails only if
    /// standard output is closed.
    async fn run_and_print_error(&self, packed: CommandOutcome<Packed>) -> CommandOutcome {
        let outcome = match packed {
            Ok(packed) => self.run(&packed).await,
            Err(error) => Err(error),
        };
        match outcome {
            Ok(()) => Ok(()),
            Err(CliError::OutputClosed) => Err(CliError::OutputClosed),
            Err(error) => {
                let _exit_code = report_error(error);
                Ok(())
            }
        }
    }

    /// Runs one trial and prints its report. The error is its first problem.
    async fn run(&self, packed: &Packed) -> CommandOutcome {
        let secrets = match &packed.files {
            _ if self.args.show_env_values => EnvValues::default(),
            Some(files) => EnvValues::new(files.env_values.clone()),
            None => EnvValues::without_files(),
        };
        let mask = |error| output::mask_error(error, &secrets);
        let mut report = Box::pin(self.examine(packed)).await.map_err(mask)?;
        if self.args.strict {
            report.fail_for_invented_errors();
        }
        // That is `--accept rehearsal`.
        if self.input.task.intended.findings {
            report.accept_problems();
        }

        if let Some(path) = &self.args.lcov {
            file::write(path, lines::render_lcov(&report.lines).as_bytes(), "--lcov")?;
        }
        output::print(self.printer, &report, &secrets)?;
        match report.problems.into_iter().next() {
            Some(problem) => Err(mask(CliError::Fault(problem))),
            // The file of `--lock` records only dependencies that have worked.
            None => packed.lock.as_ref().map_or(Ok(()), NewLock::save),
        }
    }

    /// Lints the plugins, and sends the requests.
    async fn examine(&self, packed: &Packed) -> CommandOutcome<TrialReport> {
        let work_dir = create_work_dir()?;
        let files = packed.files.as_ref();
        let stage = || Staged::write(&packed.new, work_dir.path().join("new"));
        let (staged, lint_warnings) =
            lint::run_beside(&packed.new.releases, self.args, self.kong.target(), stage)?;
        let new = Prepared::new(staged, &self.input, files, &self.kong).await?;

        let report = match &packed.former {
            None => self.run_alone(&new).await?,
            Some(plugins) => {
                let staged = Staged::write(plugins, work_dir.path().join("old"))?;
                let former = Prepared::new(staged, &self.input, files, &self.kong).await?;
                self.compare(former, new).await?
            }
        };
        Ok(TrialReport {
            lint_warnings,
            ..report
        })
    }

    /// Runs one release: sends the planned requests and variants of them, or those of a saved file.
    async fn run_alone(&self, prepared: &Prepared<'_>) -> CommandOutcome<TrialReport> {
        let explain = |error: StartError| start_error::explain(error, prepared);
        let session = TrialSession {
            args: self.args,
            kong: &self.kong,
            rehearser: self.rehearser(),
            setup: &prepared.setup,
            staged: &prepared.staged,
            explain_start_error: &explain,
        };
        if let Some(saved_file) = &self.saved_file {
            let intended = self.input.task.intended;
            let replay = saved_file
                .compare(&session, &prepared.plan, intended)
                .await?;
            let comparison = TrialReference::Saved(Box::new(replay.comparison));
            return Ok(self.report(prepared, &replay.plan, &replay.run, comparison));
        }

        let exploration = session.rehearser.explore(&prepared.setup, &prepared.plan);
        let (plan, run) = exploration.await.map_err(explain)?;
        if let Some(path) = &self.args.save {
            saved::save(path, &session, &plan, &run).await?;
        }
        Ok(self.report(prepared, &plan, &run, TrialReference::Nothing))
    }

    /// Runs the release of `--against` and the new one.
    async fn compare(
        &self,
        mut former: Prepared<'_>,
        mut new: Prepared<'_>,
    ) -> CommandOutcome<TrialReport> {
        let mut fields = former.remove_foreign_fields(&new.staged);
        fields.extend(new.remove_foreign_fields(&former.staged));
        for field in fields {
            plain_note!("▲ only one release has the field {field}; the other runs without it");
        }
        let plugin = new.staged.first().name();
        let tasks = [(plugin.clone(), self.input.task.clone())].into();

        let mut result = self
            .rehearser()
            .compare(&former.setup, &new.setup, &new.plan, &tasks)
            .await
            .map_err(|(side, error)| match side {
                ScratchSide::New => start_error::explain(error, &new),
                ScratchSide::Former => {
                    let mut fault = start_error::explain(error, &former);
                    fault.message.insert_str(0, "--against: ");
                    fault
                }
            })?;
        let comparison = result
            .reports
            .remove(plugin)
            .map_or(TrialReference::Nothing, TrialReference::Release);
        Ok(self.report(&new, &new.plan, &result.new_run, comparison))
    }

    fn report(
        &self,
        prepared: &Prepared<'_>,
        plan: &RehearsalPlan,
        run: &Run,
        comparison: TrialReference,
    ) -> TrialReport {
        let intended = self.input.task.intended;
        TrialReport::new(&self.kong, prepared, plan, run, comparison, intended)
    }

    fn rehearser(&self) -> Rehearser<'_> {
        self.kong.rehearser(self.input.confinement)
    }
}
