//! `kctl plugin try`: sends requests through a plugin in a temporary Kong. One such run is a
//! *trial*. It uses the code with which an agent rehearses an upgrade.
//!
//! | Module | Job |
//! |---|---|
//! | [`input`] | Checks the command line, and packs the sources |
//! | [`kong`] | Finds this machine's Kong, or else the stand-in |
//! | [`plan`] | Makes up a route, the plugin's configuration and the requests |
//! | [`staged`] | Puts a release where Kong can load it |
//! | [`verdict`] | Decides what fails a trial |
//! | [`report`], [`log`], [`text`] | Select what the author sees, and format it |
//! | [`watch`] | Waits for edits |

mod input;
mod kong;
mod log;
mod plan;
mod report;
mod staged;
mod text;
mod verdict;
mod watch;

use kctl_kong::scratch::rehearsal::{Rehearser, Setup, Side, name_lua_modules};
use kctl_rehearsal::plan::Plan;
use kctl_rehearsal::run::Run;
use kctl_shared::digest::Digest;
use kctl_shared::rehearsal::RehearsalReport;
use serde_json::Value;

use super::machine_kong::{create_work_dir, unless_interrupted};
use super::source::NewLock;
use crate::cli::TryArgs;
use crate::fail::{CliError, Outcome};
use crate::output::{Printer, report_error};
use input::{Input, Packed};
use kong::TrialKong;
use report::Report;
use staged::Staged;
use watch::Watcher;

pub(crate) async fn run(printer: &Printer, args: &TryArgs) -> Outcome {
    let input = Input::of(args)?;
    unless_interrupted(async {
        let trial = Trial {
            printer,
            input,
            kong: TrialKong::find().await?,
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
    Releases(Vec<Digest>),
    PackError(String),
}

struct Trial<'a> {
    printer: &'a Printer,
    input: Input,
    kong: TrialKong,
}

impl Trial<'_> {
    async fn pack(&self) -> Outcome<Packed> {
        self.input.pack(self.kong.target()).await
    }

    async fn repeat_after_edits(&self) -> Outcome {
        let mut watcher = Watcher::new(self.input.local_paths())?;
        let mut last_contents = None;
        loop {
            let packed = self.pack().await;
            // Run again only if packing gives other releases or another error. Other files change
            // too, such as an editor's backups or this command's own output.
            let contents = match &packed {
                Ok(packed) => Contents::Releases(packed.digests()),
                Err(error) => Contents::PackError(format!("{error:?}")),
            };
            if last_contents.as_ref() != Some(&contents) {
                last_contents = Some(contents);
                self.run_and_print_error(packed).await?;
                eprintln!("… waiting for an edit; Ctrl-C stops\n");
            }
            watcher.wait_for_edit().await;
        }
    }

    /// Prints an error instead of returning it, because the next edit may fix it. Fails only if
    /// standard output is closed.
    async fn run_and_print_error(&self, packed: Outcome<Packed>) -> Outcome {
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
    async fn run(&self, packed: &Packed) -> Outcome {
        let work_dir = create_work_dir()?;
        let new = Staged::write(&packed.new, work_dir.path().join("new"))?;
        let plan = plan::build(new.plugin(), &self.input.task.probes);

        let (run, comparison) = match &packed.former {
            None => (self.run_alone(&new, &plan).await?, None),
            Some(releases) => {
                let former = Staged::write(releases, work_dir.path().join("old"))?;
                self.compare(&former, &new, &plan).await?
            }
        };

        let intended = self.input.task.intended;
        let report = Report::new(&self.kong, &new, &plan, &run, comparison, intended);
        self.printer.print_data(&report, &report.plugin, || {
            text::render(&report, self.printer.format)
        })?;
        match report.problems.into_iter().next() {
            Some(problem) => Err(problem.into()),
            // The file of `--lock` records only dependencies that have worked.
            None => packed.lock.as_ref().map_or(Ok(()), NewLock::save),
        }
    }

    async fn run_alone(&self, release: &Staged<'_>, plan: &Plan) -> Outcome<Run> {
        let setup = release.setup(
            &plan::unwrap_config(&self.input.config, release.schema.as_ref()),
            self.kong.variables(),
        )?;
        let run = self.rehearser().run_once(&setup, plan).await;
        Ok(run.map_err(|error| verdict::explain_start_error(error, release))?)
    }

    /// Runs the release of `--against` and the new one. Returns the new one's run, and how it
    /// differs.
    async fn compare(
        &self,
        former: &Staged<'_>,
        new: &Staged<'_>,
        plan: &Plan,
    ) -> Outcome<(Run, Option<RehearsalReport>)> {
        let former_setup = self.build_compared_setup(former, new)?;
        let new_setup = self.build_compared_setup(new, former)?;
        // The explorer takes values from the plugin's configuration.
        let plan = Plan {
            document: new_setup.document.clone(),
            ..plan.clone()
        };
        let tasks = [(new.plugin().clone(), self.input.task.clone())].into();

        let mut comparison = self
            .rehearser()
            .compare(&former_setup, &new_setup, &plan, &tasks)
            .await
            .map_err(|(side, error)| match side {
                Side::New => verdict::explain_start_error(error, new),
                Side::Former => {
                    let mut fault = verdict::explain_start_error(error, former);
                    fault.message.insert_str(0, "--against: ");
                    fault
                }
            })?;
        Ok((comparison.new_run, comparison.reports.remove(new.plugin())))
    }

    /// The setup in which Kong records the lines and inputs of `release`.
    fn build_compared_setup(&self, release: &Staged<'_>, other: &Staged<'_>) -> Outcome<Setup> {
        let mut setup = release.setup(&self.fit_config(release, other), self.kong.variables())?;
        let paths = release
            .loaded
            .package
            .installed_files()
            .map(|(path, _)| path);
        setup
            .tested
            .insert(release.plugin().clone(), name_lua_modules(paths));
        Ok(setup)
    }

    /// The configuration for `release`, without the fields that only `other` has.
    fn fit_config(&self, release: &Staged<'_>, other: &Staged<'_>) -> Value {
        let mut config = plan::unwrap_config(&self.input.config, release.schema.as_ref());
        if let (Some(schema), Some(other_schema)) = (&release.schema, &other.schema) {
            for field in plan::remove_foreign_fields(&mut config, schema, other_schema) {
                eprintln!("▲ only one release has the field {field}; the other runs without it");
            }
        }
        config
    }

    fn rehearser(&self) -> Rehearser<'_> {
        self.kong.rehearser(self.input.confinement)
    }
}
