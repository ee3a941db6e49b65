//! Differences and problems as people and scripts read them.

use std::collections::BTreeMap;

use kctl_kong_config::compare::Action;
use kctl_kong_config::deck;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{ConfigChange, ConfigComparison, ConfigRevisionView};
use serde::Serialize;

use super::environment::EnvValues;
use super::files::Files;
use super::inline_json::InlineJson;
use super::plugins::Install;
use crate::commands::CommandContext;
use crate::fail::{CliError, Outcome};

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
    pub file: String,
    pub line: usize,
    /// Path of the field in the file.
    pub path: String,
    pub hint: String,
}

impl From<deck::DeckProblem> for ProblemOutput {
    fn from(p: deck::DeckProblem) -> Self {
        let deck::FilePosition { file, line, path } = p.place;
        Self { code: p.code, message: p.message, file, line, path, hint: p.hint }
    }
}

impl From<Fault> for ProblemOutput {
    fn from(Fault { code, message, hint }: Fault) -> Self {
        Self { code, message, hint, file: String::new(), line: 0, path: String::new() }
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
            let other = other.map(|place| format!("; see {}:{}", place.file, place.line)).unwrap_or_default();
            let place = place.unwrap_or(deck::FilePosition { file: String::new(), line: 0, path: p.path });
            let code = Code::parse(&p.code);
            let hint = code.todo().to_owned();
            ProblemOutput {
                code,
                message: p.message + &other,
                file: place.file,
                line: place.line,
                path: place.path,
                hint,
            }
        });
        let mut problems: Vec<_> = problems.collect();
        problems.sort_by(|a, b| (&a.file, a.line).cmp(&(&b.file, b.line)));
        Self {
            problems,
            changes: comparison.changes,
            unchanged: comparison.unchanged,
            fingerprint: comparison.fingerprint,
            left_alone: files.map(|f| f.left_alone.clone()).unwrap_or_default(),
            installs: Vec::new(),
            after_installs: 0,
            revision: None,
            result: None,
            outcome: files.map_or(UNCHANGED, |files| files.outcome),
            hidden,
        }
    }

    pub fn of_problems(problems: Vec<ProblemOutput>) -> Box<Self> {
        Box::new(Self { problems, ..Self::default() })
    }

    pub fn unreadable(file: String, error: &std::io::Error) -> Box<Self> {
        Self::of_problems(vec![ProblemOutput {
            code: Code::CONFIG_FILE_INVALID,
            message: format!("cannot read the file: {error}"),
            file,
            line: 0,
            path: String::new(),
            hint: "check the path".into(),
        }])
    }

    /// Prints the report to standard output; ends with exit code 1 if there are problems.
    pub fn print(&self, ctx: &CommandContext) -> Outcome {
        ctx.printer.one(&InlineJson(self), "config", || self.text())?;
        if self.problems.is_empty() { Ok(()) } else { Err(CliError::Findings) }
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        for problem in &self.problems {
            text += &problem.text();
        }
        if !self.problems.is_empty() {
            return text + self.outcome;
        }

        for install in &self.installs {
            text += &install.text();
        }
        for change in &self.changes {
            text += &change_text(change);
        }

        if self.changes.is_empty() && !self.installs.is_empty() {
            text += "plugins to install";
        } else if self.changes.is_empty() {
            text += "no differences";
        } else {
            let count = |action: Action| self.changes.iter().filter(|c| c.action == action).count();
            let counts =
                [Action::Create, Action::Update, Action::Delete].map(|action| (count(action), action));
            let counts: Vec<_> =
                counts.iter().filter(|(n, _)| *n > 0).map(|(n, action)| format!("{n} to {action}")).collect();
            text += &counts.join(", ");
        }
        text += &format!("; {} as in Kong\n", self.unchanged);

        if self.after_installs > 0 {
            let later = plural::count(self.after_installs, "configuration");
            text += &format!("after the installs: {later} of these plugins\n");
        }
        if !self.left_alone.is_empty() {
            // The kinds are keys of the files, in whatever grammatical number.
            let others: Vec<_> = self.left_alone.iter().map(|(kind, n)| format!("{kind} ({n})")).collect();
            text += &format!("left to decK: {}\n", others.join(", "));
        }
        text
    }
}

impl ProblemOutput {
    fn text(&self) -> String {
        let place = match (self.file.as_str(), self.line) {
            ("", _) => String::new(),
            (file, 0) => format!("{file}: "),
            (file, line) => format!("{file}:{line}: "),
        };
        let path = if self.path.is_empty() { String::new() } else { format!("{}: ", self.path) };
        format!("✖ {place}{path}{}\n    {}   {}\n", self.message, self.code, self.hint)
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
