//! Words a plan for people. Each change begins with `+`, `~` or `-`, and its details are indented.

use kctl_client::confirmation;
use kctl_client::output::{adapt_suggestions, detail, group_by_key, is_many, render};
use kctl_kong_config::compare::Action;
use kctl_kong_config::deck::FilePosition;
use kctl_lint::format_location;
use kctl_protocol::attention::{MAX_NAMED, join_names};
use kctl_protocol::codes::Code;
use kctl_protocol::plural;
use kctl_protocol::report::plan::{describe_config, describe_release};
use kctl_protocol::report::{Mark, Report, ReportDetail, ReportLine};

use kctl_protocol::rehearsal_text::advise_on_change;

use super::DiffOutput;
use crate::plugin_diff::{DroppedValue, Install, Removal};
use crate::problem::{ProblemOutput, UNCHANGED};

impl DiffOutput {
    /// The report as text. After problems, it ends with `failure_note`, which says what the command
    /// has changed so far.
    pub fn render(&self) -> String {
        let text = render(&self.to_report());
        // The report of a failed rehearsal says itself that nothing was written.
        let would_repeat = self.is_stopped_with_findings() && self.failure_note == UNCHANGED;
        if self.problems.is_empty() || would_repeat {
            return text;
        }
        text + self.failure_note
    }

    /// The problems; or else the changes in the order in which they are made, and their rehearsals.
    pub(super) fn to_report(&self) -> Report {
        if !self.problems.is_empty() && !self.is_stopped_with_findings() {
            return Report {
                results: self.list_problems(),
                ..Report::default()
            };
        }
        let mut report = Report::from(self.list_changes());
        report.lines.extend(self.list_findings(detail()));
        report.lines.extend(self.describe_no_differences());
        if self.is_stopped_by_rehearsal() {
            // The message of the problem would repeat the first finding.
            let message = "the lines with ✖ stop the change, so nothing was written";
            report.results.push(ReportLine::of_problem(
                Mark::Failure,
                message,
                Code::REHEARSAL_FAILED,
            ));
            report.next.push(advise_on_change(&self.rehearsal));
            return report;
        }
        report.lines.extend(self.list_notes(ReportDetail::Full));
        let caveats = self.list_caveats();
        report.results.push(match caveats[..] {
            [] => ReportLine::new(Mark::Remark, self.summarize()),
            _ => ReportLine::new(
                Mark::Warning,
                format!("{}; {}", self.summarize(), caveats.join("; ")),
            ),
        });
        report
    }

    /// The plan to show before asking for confirmation. A short one needs no summary line.
    pub fn to_question(&self) -> Report {
        let mut lines = self.list_changes();
        let summary = is_many(lines.len()).then(|| ReportLine::new(Mark::Remark, self.summarize()));
        lines.extend(self.list_findings(detail()));
        lines.extend(self.list_notes(detail()));
        Report {
            lines,
            results: Vec::from_iter(summary),
            next: Vec::new(),
        }
    }

    fn list_changes(&self) -> Vec<ReportLine> {
        let installs = self
            .installs
            .iter()
            .map(|install| describe_install(install, ReportDetail::Full));
        installs
            .chain(self.changes.iter().map(describe_config))
            .chain(self.removals.iter().map(describe_removal))
            .collect()
    }

    /// The plan of a change that needs no confirmation. It has only examples of the usual changes,
    /// but every removal, downgrade, dropped or overwritten value and changed priority.
    pub fn list_briefly(&self) -> Vec<ReportLine> {
        // The user has just seen the whole plan with the question.
        if confirmation::has_asked() {
            return self.list_findings(detail());
        }
        let describe = |install: &Install| describe_install(install, detail());
        let (notable, usual): (Vec<_>, Vec<_>) = self
            .installs
            .iter()
            .partition(|install| is_notable(install));
        let mut lines: Vec<_> = notable.into_iter().map(describe).collect();
        lines.extend(list_examples(&usual, describe, "to install"));

        let (plain, overwriting): (Vec<_>, Vec<_>) = self
            .changes
            .iter()
            .partition(|change| change.overwrites.is_empty());
        lines.extend(overwriting.into_iter().map(describe_config));
        for (action, changes) in
            group_by_key(plain.into_iter().map(|change| (&change.action, change)))
        {
            lines.extend(list_examples(
                &changes,
                describe_config,
                &format!("to {action}"),
            ));
        }
        lines.extend(self.removals.iter().map(describe_removal));
        lines.extend(self.list_findings(detail()));
        lines.extend(self.list_notes(detail()));
        lines
    }

    /// Whether the only problem is a failed rehearsal, and its findings are there to explain it.
    fn is_stopped_with_findings(&self) -> bool {
        self.is_stopped_by_rehearsal() && self.rehearsal.is_some()
    }

    /// Of many problems with the same message, this lists only the first few.
    fn list_problems(&self) -> Vec<ReportLine> {
        let problems_by_message = group_by_key(
            self.problems
                .iter()
                .map(|problem| (&problem.message, problem)),
        );
        let mut lines = Vec::new();
        for (_message, problems) in problems_by_message {
            lines.extend(list_examples(
                &problems,
                describe_problem,
                "like it; -o json lists them",
            ));
        }
        lines
    }

    /// For example `gate 1.0.0 → 1.1.0. Configurations: 2 to create; 5 as in Kong`.
    fn summarize(&self) -> String {
        let installs = self
            .installs
            .iter()
            .map(|install| match install.from.as_str() {
                "" => format!("install {} {}", install.plugin, install.to),
                from => format!("{} {from} → {}", install.plugin, install.to),
            });
        let removals = self
            .removals
            .iter()
            .map(|removal| format!("remove {}", removal.plugin));
        let plugins = join_names(&Vec::from_iter(installs.chain(removals)));
        let configs = self.count_config_changes().join(", ");
        let unchanged = format!("{} as in Kong", self.unchanged);
        match (plugins.as_str(), configs.as_str()) {
            ("", "") => format!("no differences; {unchanged}"),
            ("", _) => format!("{configs}; {unchanged}"),
            (_, "") => format!("{plugins}. Configurations: {unchanged}"),
            _ => format!("{plugins}. Configurations: {configs}; {unchanged}"),
        }
    }

    fn count_config_changes(&self) -> Vec<String> {
        let mut counts = Vec::new();
        for action in [Action::Create, Action::Update, Action::Delete] {
            let count = self
                .changes
                .iter()
                .filter(|change| change.action == action)
                .count();
            if count > 0 {
                counts.push(format!("{count} to {action}"));
            }
        }
        counts
    }

    /// What kctl cannot compare yet, does not remove, or leaves to others.
    fn list_notes(&self, detail: ReportDetail) -> Vec<ReportLine> {
        let mut notes = Vec::new();
        // The plan lacks these configurations: their schemas are known only after the installs.
        if self.after_installs > 0 {
            let later = plural::count(self.after_installs, "configuration");
            notes.push(format!("after the installs: {later} of these plugins"));
        }
        // A brief plan omits this note, because writing the configurations prints it as a warning.
        if detail == ReportDetail::Full {
            notes.extend(self.describe_unlisted());
        }
        // kctl writes only plugins. `from_deck` names the routes, services and consumers that must
        // be created first, and `left_alone` counts the files' entities that are not plugins.
        // Both are decK's job, but decK cannot write to nodes without a database.
        let (missing_label, others_label) = if self.is_declarative {
            (
                "add to each node's declarative file first, and reload Kong",
                "left to the declarative file",
            )
        } else {
            ("decK must create first", "left to decK")
        };
        if !self.from_deck.is_empty() {
            notes.push(format!("{missing_label}: {}", join_names(&self.from_deck)));
        }
        if !self.left_alone.is_empty() && detail == ReportDetail::Full {
            // A kind is a key of the file, such as `routes`, so it is printed unchanged.
            let others: Vec<_> = self
                .left_alone
                .iter()
                .map(|(kind, n)| format!("{kind} ({n})"))
                .collect();
            notes.push(format!("{others_label}: {}", others.join(", ")));
        }
        notes
            .into_iter()
            .map(|note| ReportLine::new(Mark::Remark, note))
            .collect()
    }

    /// Names the installed plugins that stay although the files do not list them.
    pub fn describe_unlisted(&self) -> Option<String> {
        (!self.unlisted.is_empty()).then(|| {
            format!(
                "installed, but not in the files: {}; to remove: --prune-plugins",
                join_names(&self.unlisted)
            )
        })
    }
}

/// Whether even a brief plan must show this install in full.
fn is_notable(install: &Install) -> bool {
    let drops_values = !install.dropped.is_empty();
    let changes_priority = install.priority.is_some();
    let rejects_present_values = install.values_first;
    drops_values || changes_priority || rejects_present_values || install.is_downgrade()
}

/// Describes the first items, and counts the others in a line that ends with `rest`.
fn list_examples<T>(
    items: &[&T],
    describe: impl Fn(&T) -> ReportLine,
    rest: &str,
) -> Vec<ReportLine> {
    let mut lines: Vec<_> = items
        .iter()
        .copied()
        .take(MAX_NAMED)
        .map(describe)
        .collect();
    if is_many(items.len()) {
        lines.push(ReportLine::new(
            Mark::Remark,
            format!("and {} more {rest}", items.len() - MAX_NAMED),
        ));
    }
    lines
}

fn describe_problem(problem: &ProblemOutput) -> ReportLine {
    let FilePosition { file, line, path } = &problem.place;
    let place = format_location(file, *line);
    let path = if path.is_empty() {
        String::new()
    } else {
        format!("{path}: ")
    };
    let advice = format!("{}   {}", problem.code, adapt_suggestions(&problem.hint));
    ReportLine::new(Mark::Failure, format!("{place}{path}{}", problem.message))
        .with_details([advice])
}

fn describe_install(install: &Install, detail: ReportDetail) -> ReportLine {
    let mut details = Vec::new();
    if detail == ReportDetail::Full {
        for file in &install.files {
            details.push(format!("file  {} {}", file.change.sign(), file.path));
        }
    }
    for field in &install.fields {
        details.push(format!("field {}", field.line().trim()));
    }
    if let Some([old, new]) = install.priority {
        details.push(format!("priority {old} → {new}"));
    }
    if install.values_first {
        details
            .push("gets its values first, because it rejects those that Kong has now".to_owned());
    }
    for DroppedValue { scope, path, old } in &install.dropped {
        details.push(format!("drops {path} = {old}, {scope}"));
    }
    describe_release(&install.plugin, &install.from, &install.to).with_details(details)
}

fn describe_removal(removal: &Removal) -> ReportLine {
    let configurations = match removal.configurations {
        Some(0) => String::new(),
        Some(count) => format!(
            ", with its {} in Kong",
            plural::count(count, "configuration")
        ),
        // Their number is unknown.
        None => ", with all its configurations in Kong".to_owned(),
    };
    ReportLine::new(
        Mark::Remove,
        format!("{} {}{configurations}", removal.plugin, removal.version),
    )
}
