//! Differences and problems as people and scripts read them.

use std::collections::BTreeMap;

use kctl_kong_config::compare::Action;
use kctl_kong_config::deck::{DeckProblem, FilePosition};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{ConfigChange, ConfigComparison, ConfigRevisionView};
use serde::Serialize;

use super::environment::EnvValues;
use super::files::Files;
use super::inline_json::inline_json;
use super::plugins::Install;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
use crate::output::format_location;

#[derive(Debug, Default, Serialize)]
pub struct DiffOutput {
    /// Plugins that are installed first. Their configurations follow and are not among the changes.
    pub installs: Vec<Install>,
    /// How many configurations follow.
    pub after_installs: usize,
    pub changes: Vec<ConfigChange>,
    pub problems: Vec<ProblemOutput>,
    pub unchanged: u32,
    /// Identifies the compared state of Kong; empty when nothing was compared.
    pub fingerprint: String,
    /// How many entities of other kinds the files have; they are left to decK.
    pub left_alone: BTreeMap<String, usize>,
    /// The revision that a change made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u32>,
    /// That revision after its watch on traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<ConfigRevisionView>,
    /// What the problems mean for the cluster, as a line of text.
    #[serde(skip)]
    pub outcome: &'static str,
    #[serde(skip)]
    pub hidden: EnvValues,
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
    fn from(
        DeckProblem {
            code,
            message,
            place,
            hint,
        }: DeckProblem,
    ) -> Self {
        Self {
            code,
            message,
            place,
            hint,
        }
    }
}

impl From<Fault> for ProblemOutput {
    fn from(
        Fault {
            code,
            message,
            hint,
        }: Fault,
    ) -> Self {
        Self {
            code,
            message,
            hint,
            place: FilePosition::default(),
        }
    }
}

impl DiffOutput {
    pub fn new(mut comparison: ConfigComparison, files: Option<&Files>) -> Self {
        let hidden = match files {
            Some(files) if files.show_env_values => EnvValues::default(),
            Some(files) => files.env_values.clone(),
            None => EnvValues::new([]),
        };
        hidden.mask(&mut comparison);

        let problems = comparison.problems.into_iter().map(|p| {
            let place = p.index.and_then(|index| files?.place(index, &p.path));
            let other = p.other.and_then(|other| files?.place(other, ""));
            let other = other
                .map(|place| format!("; see {}:{}", place.file, place.line))
                .unwrap_or_default();
            let place = place.unwrap_or(FilePosition {
                file: String::new(),
                line: 0,
                path: p.path,
            });
            let code = Code::parse(&p.code);
            let hint = code.todo().to_owned();
            ProblemOutput {
                code,
                message: p.message + &other,
                place,
                hint,
            }
        });
        let mut problems: Vec<_> = problems.collect();
        problems.sort_by(|a, b| (&a.place.file, a.place.line).cmp(&(&b.place.file, b.place.line)));
        Self {
            problems,
            changes: comparison.changes,
            unchanged: comparison.unchanged,
            fingerprint: comparison.fingerprint,
            left_alone: files.map(|f| f.left_alone.clone()).unwrap_or_default(),
            outcome: files.map_or(UNCHANGED, |files| files.outcome),
            hidden,
            ..Self::default()
        }
    }

    pub fn of_problems(problems: Vec<ProblemOutput>) -> Box<Self> {
        Box::new(Self {
            problems,
            ..Self::default()
        })
    }

    pub fn unreadable(file: String, error: &std::io::Error) -> Box<Self> {
        Self::of_problems(vec![ProblemOutput {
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
            .one(&inline_json(self), "config", || self.text())?;
        if self.problems.is_empty() {
            Ok(())
        } else {
            Err(CliError::LintErrors)
        }
    }

    pub fn text(&self) -> String {
        if !self.problems.is_empty() {
            return self
                .problems
                .iter()
                .map(ProblemOutput::text)
                .collect::<String>()
                + self.outcome;
        }

        let mut text: String = self.installs.iter().map(Install::text).collect();
        text.extend(self.changes.iter().map(change_text));

        if self.changes.is_empty() && !self.installs.is_empty() {
            text += "plugins to install";
        } else if self.changes.is_empty() {
            text += "no differences";
        } else {
            let count = |action: Action| self.changes.iter().filter(|c| c.action == action).count();
            let counts = [Action::Create, Action::Update, Action::Delete]
                .map(|action| (count(action), action));
            let counts: Vec<_> = counts
                .iter()
                .filter(|(n, _)| *n > 0)
                .map(|(n, action)| format!("{n} to {action}"))
                .collect();
            text += &counts.join(", ");
        }
        text += &format!("; {} as in Kong\n", self.unchanged);

        if self.after_installs > 0 {
            let later = plural::count(self.after_installs, "configuration");
            text += &format!("after the installs: {later} of these plugins\n");
        }
        if !self.left_alone.is_empty() {
            // The kinds are keys of the files, in whatever grammatical number.
            let others: Vec<_> = self
                .left_alone
                .iter()
                .map(|(kind, n)| format!("{kind} ({n})"))
                .collect();
            text += &format!("left to decK: {}\n", others.join(", "));
        }
        text
    }
}

impl ProblemOutput {
    fn text(&self) -> String {
        let FilePosition { file, line, path } = &self.place;
        let place = format_location(file, *line);
        let path = if path.is_empty() {
            String::new()
        } else {
            format!("{path}: ")
        };
        format!(
            "✖ {place}{path}{}\n    {}   {}\n",
            self.message, self.code, self.hint
        )
    }
}

fn change_text(change: &ConfigChange) -> String {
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
