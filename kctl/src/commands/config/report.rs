//! The output of `kctl diff`, `kctl apply` and the `kctl config` commands that change something:
//! either the differences between a request and Kong, or the problems of the request.

use std::collections::BTreeMap;

use kctl_kong_config::compare::Action;
use kctl_kong_config::deck::{DeckProblem, FilePosition};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{ConfigChange, ConfigComparison, ConfigProblem, ConfigRevisionView};
use serde::Serialize;

use super::environment::EnvValues;
use super::files::Files;
use super::inline_json::inline_json;
use super::plugins::Install;
use crate::cli::Format;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
use crate::output::{adapt_suggestions, format_location};

#[derive(Debug, Default, Serialize)]
pub struct DiffOutput {
    /// Plugins that are installed first. Their configurations follow and are not among the changes.
    pub installs: Vec<Install>,
    /// How many configurations follow.
    pub after_installs: usize,
    pub changes: Vec<ConfigChange>,
    pub problems: Vec<ProblemOutput>,
    /// What the check on traffic will not see of the changes.
    pub warnings: Vec<String>,
    pub unchanged: u32,
    /// Identifies the compared state of Kong; empty when nothing was compared.
    pub fingerprint: String,
    /// How many entities of other kinds the files have; they are left to decK.
    pub left_alone: BTreeMap<String, usize>,
    /// The revision that a change made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u32>,
    /// That revision, with the result of checking traffic for harm from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<ConfigRevisionView>,
    /// The line to print after problems: [`UNCHANGED`], [`ONLY_INSTALLED`] or nothing.
    #[serde(skip)]
    pub outcome: &'static str,
    /// The values of environment variables that the output must not show.
    #[serde(skip)]
    pub masked_values: EnvValues,
}

pub const UNCHANGED: &str = "nothing was changed\n";
pub const ONLY_INSTALLED: &str =
    "the plugins are installed, but not configured; correct the file, then: kctl apply -f FILE\n";

#[derive(Debug, Serialize)]
pub struct ProblemOutput {
    pub code: Code,
    pub message: String,
    #[serde(flatten)]
    pub place: FilePosition,
    pub hint: String,
}

impl From<DeckProblem> for ProblemOutput {
    fn from(problem: DeckProblem) -> Self {
        Self {
            code: problem.code,
            message: problem.message,
            place: problem.place,
            hint: problem.hint,
        }
    }
}

impl From<Fault> for ProblemOutput {
    fn from(fault: Fault) -> Self {
        Self {
            code: fault.code,
            message: fault.message,
            hint: fault.hint,
            place: FilePosition::default(),
        }
    }
}

impl DiffOutput {
    pub fn new(mut comparison: ConfigComparison, files: Option<&Files>) -> Self {
        let masked_values = match files {
            Some(files) if files.show_env_values => EnvValues::default(),
            Some(files) => files.env_values.clone(),
            // Even without files, this masks the values of the `DECK_` variables.
            None => EnvValues::new([]),
        };
        masked_values.mask(&mut comparison);

        let mut problems: Vec<_> = comparison
            .problems
            .into_iter()
            .map(|problem| ProblemOutput::locate(problem, files))
            .collect();
        problems.sort_by(|a, b| (&a.place.file, a.place.line).cmp(&(&b.place.file, b.place.line)));
        Self {
            problems,
            changes: comparison.changes,
            warnings: comparison
                .traffic_warnings
                .iter()
                .map(|warning| adapt_suggestions(warning))
                .collect(),
            unchanged: comparison.unchanged,
            fingerprint: comparison.fingerprint,
            left_alone: files.map(|f| f.left_alone.clone()).unwrap_or_default(),
            outcome: files.map_or(UNCHANGED, |files| files.outcome),
            masked_values,
            ..Self::default()
        }
    }

    pub fn from_problems(problems: Vec<ProblemOutput>) -> Box<Self> {
        Box::new(Self {
            problems,
            ..Self::default()
        })
    }

    pub fn from_read_error(file: String, error: &std::io::Error) -> Box<Self> {
        Self::from_problems(vec![ProblemOutput {
            code: Code::CONFIG_FILE_INVALID,
            message: format!("cannot read the file: {error}"),
            place: FilePosition {
                file,
                ..FilePosition::default()
            },
            hint: "check the path".into(),
        }])
    }

    /// Prints the report to standard output; ends with exit code 1 if there are problems.
    pub fn print(&self, ctx: &CommandContext) -> Outcome {
        ctx.printer
            .print_data(&inline_json(self), "config", || self.render())?;
        if self.problems.is_empty() {
            Ok(())
        } else {
            Err(CliError::LintErrors)
        }
    }

    pub fn render(&self) -> String {
        if !self.problems.is_empty() {
            return self
                .problems
                .iter()
                .map(ProblemOutput::render)
                .collect::<String>()
                + self.outcome;
        }

        let mut text: String = self.installs.iter().map(Install::render).collect();
        text.extend(self.changes.iter().map(describe_change));

        text += &self.summarize_changes();
        text += &format!("; {} as in Kong\n", self.unchanged);

        if self.after_installs > 0 {
            let later = plural::count(self.after_installs, "configuration");
            text += &format!("after the installs: {later} of these plugins\n");
        }
        if !self.left_alone.is_empty() {
            // A kind is a key of the file, such as `routes`, so it is printed unchanged.
            let others: Vec<_> = self
                .left_alone
                .iter()
                .map(|(kind, n)| format!("{kind} ({n})"))
                .collect();
            text += &format!("left to decK: {}\n", others.join(", "));
        }
        text
    }

    /// For example `2 to create, 1 to delete`.
    fn summarize_changes(&self) -> String {
        if self.changes.is_empty() && !self.installs.is_empty() {
            return "plugins to install".to_owned();
        }
        if self.changes.is_empty() {
            return "no differences".to_owned();
        }

        let mut counts = Vec::new();
        for action in [Action::Create, Action::Update, Action::Delete] {
            let count = self.changes.iter().filter(|c| c.action == action).count();
            if count > 0 {
                counts.push(format!("{count} to {action}"));
            }
        }
        counts.join(", ")
    }
}

impl ProblemOutput {
    /// Adds the file and line to a problem. The leader names configurations only by their index in
    /// the request: `index` has the problem, and `other` is a second one that is involved.
    fn locate(problem: ConfigProblem, files: Option<&Files>) -> Self {
        let mut message = problem.message;
        let whole_entry = "";
        if let Some(other) = problem
            .other
            .and_then(|index| files?.find_position(index, whole_entry))
        {
            message += &format!("; see {}:{}", other.file, other.line);
        }
        let place = problem
            .index
            .and_then(|index| files?.find_position(index, &problem.path))
            .unwrap_or(FilePosition {
                file: String::new(),
                line: 0,
                path: problem.path,
            });
        let code = Code::parse(&problem.code);
        let hint = code.todo().to_owned();
        Self {
            code,
            message,
            place,
            hint,
        }
    }

    fn render(&self) -> String {
        let FilePosition { file, line, path } = &self.place;
        let place = format_location(file, *line);
        let path = if path.is_empty() {
            String::new()
        } else {
            format!("{path}: ")
        };
        format!(
            "✖ {place}{path}{}\n    {}   {}\n",
            self.message,
            self.code,
            adapt_suggestions(&self.hint)
        )
    }
}

fn describe_change(change: &ConfigChange) -> String {
    let sign = match Action::parse(&change.action) {
        Some(Action::Create) => '+',
        Some(Action::Delete) => '-',
        _ => '~',
    };
    let mut text = format!("{sign} {}, {}\n", change.plugin, change.scope);
    for field in &change.fields {
        text += &match sign {
            '~' => format!("    {}: {} → {}\n", field.path, field.old, field.new),
            '+' => format!("    {}: {}\n", field.path, field.new),
            _ => continue,
        };
    }
    text
}

/// Prints an error to standard output too, as a problem like those in files, because scripts read
/// it there.
pub fn print_error_for_scripts(ctx: &CommandContext, outcome: Outcome) -> Outcome {
    let is_for_scripts = !matches!(
        ctx.printer.format,
        Format::Table | Format::Wide | Format::Name
    );
    if let Err(CliError::Fault(fault) | CliError::Usage(fault)) = &outcome
        && is_for_scripts
    {
        let report = DiffOutput::from_problems(vec![fault.clone().into()]);
        ctx.printer
            .print_data(&inline_json(&report), "config", String::new)?;
    }
    outcome
}
