//! The output of `kctl diff`, `kctl apply` and the `kctl config` commands that change something:
//! either the differences between a request and Kong, or the problems of the request.

mod markdown;
mod rehearsal;
mod text;

use std::collections::BTreeMap;

use kctl_client::global_flags::OutputFormat;
use kctl_client::options::ProgressStyle;
use kctl_client::output::adapt_suggestions;
use kctl_client::progress::{show_log_note, show_warnings};
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_install::rehearse::RehearsalResults;
use kctl_kong_config::deck::FilePosition;
use kctl_kong_config::message::parse_entry;
use kctl_kong_config::secret::mask_by_signs;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{
    ConfigChange, ConfigComparison, ConfigProblem, ConfigRevisionView, RehearsalView,
};
use serde::Serialize;

use crate::args::FilesArgs;
use crate::environment::EnvValues;
use crate::files::MergedDeckFiles;
use crate::inline_json::inline_json;
use crate::plugin_diff::{Install, Removal};
use crate::problem::{ProblemOutput, UNCHANGED, explain_quoting};

#[derive(Debug, Default, Serialize)]
pub struct DiffOutput {
    /// Plugins that are installed first.
    pub installs: Vec<Install>,
    /// How many configurations `changes` lacks, because their schemas are known only after the
    /// installs.
    pub after_installs: usize,
    pub changes: Vec<ConfigChange>,
    /// Plugins that are removed last.
    pub removals: Vec<Removal>,
    /// Installed plugins that the files lack, and that stay.
    pub unlisted: Vec<String>,
    /// Routes, services and consumers that decK has to create first.
    pub from_deck: Vec<String>,
    /// With `--rehearse`: one rehearsal for each upgrade, with the values that Kong has now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rehearsals: Option<RehearsalResults>,
    /// The rehearsal of the whole change, if that affects configurations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<RehearsalView>,
    pub problems: Vec<ProblemOutput>,
    /// What kctl cannot check, now or on traffic.
    pub warnings: Vec<String>,
    /// A minor gap in the access logs. It holds for every change, so the text of a plan omits it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub log_note: String,
    pub unchanged: u32,
    /// Identifies the compared state of Kong; empty when nothing was compared.
    pub fingerprint: String,
    /// How many entities of other kinds the files have; they are left to decK.
    pub left_alone: BTreeMap<String, usize>,
    /// The number of the state of the configurations that the command has written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u32>,
    /// That revision, with the result of checking traffic for harm from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<ConfigRevisionView>,
    /// The line to print after problems, such as "nothing was changed". It may be empty.
    #[serde(skip)]
    pub failure_note: &'static str,
    /// Writing the configurations is one step of a command that also changes plugins.
    #[serde(skip)]
    pub has_other_steps: bool,
    /// The nodes have no database, so decK cannot write to them.
    #[serde(skip)]
    pub is_declarative: bool,
    /// The values of environment variables that the output must not show.
    #[serde(skip)]
    pub masked_values: EnvValues,
}

impl DiffOutput {
    /// `files` is `None` for a command without files, such as `kctl config set`.
    pub fn new(mut comparison: ConfigComparison, files: Option<&MergedDeckFiles>) -> Self {
        let mut masked_values = choose_masked_values(files);
        masked_values.spare_names(files.map_or("", |files| &files.request.group), &comparison);
        masked_values.mask(&mut comparison);

        let mut problems: Vec<_> = comparison
            .problems
            .into_iter()
            .map(|problem| ProblemOutput::locate(problem, files))
            .collect();
        for problem in &mut problems {
            // decK cannot create the missing entity on nodes without a database.
            if problem.awaits_deck && comparison.declarative {
                problem.hint = "The files define it, but kctl writes only plugins: add it to each node's declarative file, and reload Kong.".to_owned();
            }
        }
        problems.sort_by(|a, b| (&a.place.file, a.place.line).cmp(&(&b.place.file, b.place.line)));
        Self {
            problems,
            changes: comparison.changes,
            rehearsal: comparison.rehearsal,
            warnings: comparison
                .warnings
                .iter()
                .chain(&comparison.traffic_warnings)
                .map(|warning| adapt_suggestions(warning))
                .collect(),
            log_note: adapt_suggestions(&comparison.log_note),
            unchanged: comparison.unchanged,
            is_declarative: comparison.declarative,
            fingerprint: comparison.fingerprint,
            left_alone: files.map(|f| f.left_alone.clone()).unwrap_or_default(),
            unlisted: files.map(|f| f.unlisted.clone()).unwrap_or_default(),
            has_other_steps: false,
            failure_note: files.map_or(UNCHANGED, |files| files.failure_note),
            masked_values,
            ..Self::default()
        }
    }

    pub fn from_problems(problems: Vec<ProblemOutput>) -> Self {
        Self {
            problems,
            ..Self::default()
        }
    }

    /// Prints the report to standard output, and fails if there are problems.
    pub fn print(&self, ctx: &CommandContext) -> CommandOutcome {
        ctx.printer.print_data(&inline_json(self), "config", || {
            self.render_as(ctx.printer.format)
        })?;
        self.ensure_no_problem()
    }

    /// Gives the exit code of a printed report.
    pub fn ensure_no_problem(&self) -> CommandOutcome {
        if self.problems.is_empty() {
            Ok(())
        } else if self.is_stopped_by_rehearsal() {
            Err(CliError::OperationFailed)
        } else {
            // As after the linter, this sets the exit code for errors that are already printed.
            Err(CliError::LintErrors)
        }
    }

    fn render_as(&self, format: OutputFormat) -> String {
        if format == OutputFormat::Markdown {
            markdown::render(self)
        } else {
            self.render()
        }
    }

    pub fn show_warnings(&self, style: ProgressStyle) {
        show_warnings(style, &self.warnings);
        show_log_note(style, &self.log_note);
    }

    pub fn add_warning(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    pub fn has_differences(&self) -> bool {
        !self.changes.is_empty() || !self.installs.is_empty() || !self.removals.is_empty()
    }

    /// Masks the values of environment variables in the fields that are filled after [`Self::new`].
    pub fn mask_plan(&mut self) {
        let values = &self.masked_values;
        let installs = self.installs.iter_mut();
        // The configured values that an install drops. Also mask those that look like secrets.
        for dropped in installs.flat_map(|install| &mut install.dropped) {
            let mut old = serde_json::from_str(&dropped.old).unwrap_or_default();
            mask_by_signs(&dropped.path, &mut old);
            dropped.old = values.mask_json(&old).to_string();
        }
        let Some(upgrades) = &mut self.rehearsals else {
            return;
        };
        for result in &mut upgrades.results {
            values.mask_rehearsal(result);
        }
    }
}

/// Values from the environment may be secrets, so the output hides them unless the user asks.
fn choose_masked_values(files: Option<&MergedDeckFiles>) -> EnvValues {
    let Some(files) = files else {
        return EnvValues::without_files();
    };
    if files.show_env_values {
        // This is empty, and masks nothing.
        return EnvValues::default();
    }
    files.env_values.clone()
}

impl ProblemOutput {
    /// Adds the file and line to a problem. The leader names configurations only by their index in
    /// the request: `index` has the problem, and `other` is a second one that is involved.
    fn locate(problem: ConfigProblem, files: Option<&MergedDeckFiles>) -> Self {
        let code = Code::parse(&problem.code);
        let entry = files.zip(problem.index);
        // The configuration refers to a route, say, that is in the files but not yet in Kong.
        let awaits_deck = code == Code::CONFIG_REFERENCE_UNKNOWN
            && entry.is_some_and(|(files, index)| files.defines_target_of(index, &problem.path));
        let mut message = problem.message;
        // The name is not misspelt, so replace the agent's message, which may suggest another.
        if awaits_deck
            && let Some((files, index)) = entry
            && let Some(plain) = describe_unknown_target(files, index, &problem.path)
        {
            message = plain;
        }
        let place = entry.and_then(|(files, index)| files.find_position(index, &problem.path));
        let place = place.unwrap_or(FilePosition {
            path: problem.path,
            ..FilePosition::default()
        });

        let whole_entry = "";
        if let (Some(files), Some(other_index)) = (files, problem.other)
            && let Some(other) = files.find_position(other_index, whole_entry)
        {
            message += &format!("; see {}:{}", other.file, other.line);
        }
        let hint = if awaits_deck {
            "The files define it, but kctl writes only plugins: run decK first.".to_owned()
        } else if code == Code::CONFIG_FIELD_TYPE && files.is_none() {
            explain_quoting(&place.path)
        } else {
            code.todo().to_owned()
        };
        Self {
            hint,
            code,
            message,
            place,
            awaits_deck,
        }
    }
}

/// Says that Kong lacks the object in the `field` of a configuration, such as its `route`.
fn describe_unknown_target(files: &MergedDeckFiles, index: u32, field: &str) -> Option<String> {
    let entry = parse_entry(files.request.configs.get(index as usize)?).ok()?;
    let (kind, name) = entry
        .scope
        .parts()
        .find(|(kind, _)| kind.as_str() == field)?;
    Some(kind.describe_unknown(name))
}

/// Prints an error to standard output too, as a problem like those in files, because scripts read
/// it there.
pub fn print_error_for_scripts(ctx: &CommandContext, outcome: CommandOutcome) -> CommandOutcome {
    let is_for_scripts = !matches!(
        ctx.printer.format,
        OutputFormat::Table | OutputFormat::Wide | OutputFormat::Name
    );
    if let Err(CliError::Fault(fault) | CliError::Usage(fault)) = &outcome
        && is_for_scripts
    {
        let report = DiffOutput::from_problems(vec![fault.clone().into()]);
        ctx.printer
            .print_data(&inline_json(&report), "config", || {
                report.render_as(ctx.printer.format)
            })?;
    }
    outcome
}

/// Reads the files of a command. Prints their problems, if any, and fails then.
pub fn read_files_or_report(
    ctx: &CommandContext,
    args: &FilesArgs,
) -> CommandOutcome<MergedDeckFiles> {
    MergedDeckFiles::read(args).or_else(|problems| {
        // With problems, `print` itself returns `LintErrors`.
        DiffOutput::from_problems(problems).print(ctx)?;
        Err(CliError::LintErrors)
    })
}
