//! Words a plan for people. Each change begins with `+`, `~` or `-`, and its details are indented.

use kctl_kong_config::compare::Action;
use kctl_kong_config::deck::FilePosition;
use kctl_lint::format_location;
use kctl_shared::attention::{MAX_NAMED, join_names};
use kctl_shared::plural;
use kctl_shared::proto::v1::ConfigChange;

use super::DiffOutput;
use crate::commands::config::plugin_diff::{DroppedValue, Install, Removal};
use crate::commands::config::problem::{ProblemOutput, UNCHANGED};
use crate::output::{adapt_suggestions, fold, group_by_key, is_many, replace_controls};

impl DiffOutput {
    pub fn render(&self) -> String {
        let details = [self.list_details(), self.list_rehearsals()].concat();
        // A refusal says so itself.
        if self.has_refusal_with_findings() && self.failure_note == UNCHANGED {
            return fold(&join_lines(&details));
        }
        if !self.problems.is_empty() {
            return fold(&join_lines(&details)) + self.failure_note;
        }
        self.render_with_summary(details)
    }

    /// Renders a plan that needs no confirmation. It has only examples of the usual changes, but
    /// every removal, downgrade, dropped or overwritten value and changed priority.
    pub fn render_briefly(&self) -> String {
        let (notable, usual): (Vec<_>, Vec<_>) = self
            .installs
            .iter()
            .partition(|install| is_notable(install));
        let mut lines: Vec<_> = notable.into_iter().flat_map(describe_install).collect();
        lines.extend(list_examples(&usual, describe_install, "to install"));
        lines.extend(self.list_overwriting().flat_map(describe_change));
        let changes = self
            .changes
            .iter()
            .filter(|change| change.overwrites.is_empty());
        let changes_by_action = group_by_key(changes.map(|change| (&change.action, change)));
        for (action, changes) in changes_by_action {
            lines.extend(list_examples(
                &changes,
                describe_change,
                &format!("to {action}"),
            ));
        }
        lines.extend(self.removals.iter().map(describe_removal));
        lines.extend(self.list_rehearsals());
        self.render_with_summary(lines)
    }

    /// Only the changed configurations, with their fields and values.
    pub fn render_changes(&self) -> String {
        let changes = self
            .changes
            .iter()
            .filter(|change| change.overwrites.is_empty());
        let examples = list_examples(&Vec::from_iter(changes), describe_change, "configurations");
        self.render_overwriting() + &fold(&join_lines(&examples))
    }

    /// Only the configurations in which the change overwrites another writer's values.
    pub fn render_overwriting(&self) -> String {
        let lines: Vec<_> = self.list_overwriting().flat_map(describe_change).collect();
        fold(&join_lines(&lines))
    }

    fn list_overwriting(&self) -> impl Iterator<Item = &ConfigChange> {
        self.changes
            .iter()
            .filter(|change| !change.overwrites.is_empty())
    }

    fn render_with_summary(&self, mut lines: Vec<String>) -> String {
        lines.push(match self.describe_rehearsal_warnings() {
            Some(warning) => format!("{}; ▲ {warning}", self.summarize()),
            None => self.summarize(),
        });
        lines.extend(self.list_notes());
        fold(&join_lines(&lines))
    }

    /// The problems, or else the changes in the order in which they are made.
    pub(super) fn list_details(&self) -> Vec<String> {
        if !self.problems.is_empty() && !self.has_refusal_with_findings() {
            return self.list_problems();
        }
        let mut lines: Vec<String> = self.installs.iter().flat_map(describe_install).collect();
        lines.extend(self.changes.iter().flat_map(describe_change));
        lines.extend(self.removals.iter().map(describe_removal));
        lines
    }

    fn has_refusal_with_findings(&self) -> bool {
        self.is_refused() && self.rehearsal.is_some()
    }

    /// Of many problems with the same message, this lists only the first few.
    fn list_problems(&self) -> Vec<String> {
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

    /// For example `1 plugin to install. Configurations: 2 to create; 5 as in Kong`. The line has
    /// no names or values from the files, so Markdown can use it without escaping.
    pub(super) fn summarize(&self) -> String {
        let plugins = self.count_plugin_changes().join(", ");
        let configs = self.count_config_changes().join(", ");
        let unchanged = format!("{} as in Kong", self.unchanged);
        // As one step of a command that also changes plugins, say what these counts are about.
        let title = if self.is_one_step {
            "Configurations: "
        } else {
            ""
        };
        match (plugins.as_str(), configs.as_str()) {
            ("", "") => format!("{title}no differences; {unchanged}"),
            ("", _) => format!("{title}{configs}; {unchanged}"),
            (_, "") => format!("{plugins}. Configurations: {unchanged}"),
            _ => format!("{plugins}. Configurations: {configs}; {unchanged}"),
        }
    }

    fn count_plugin_changes(&self) -> Vec<String> {
        [
            (self.installs.len(), "install"),
            (self.removals.len(), "remove"),
        ]
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, verb)| format!("{} to {verb}", plural::count(count, "plugin")))
        .collect()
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

    /// The lines below the summary: what kctl cannot compare yet, does not remove, or leaves to
    /// decK.
    pub(super) fn list_notes(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.after_installs > 0 {
            let later = plural::count(self.after_installs, "configuration");
            lines.push(format!("after the installs: {later} of these plugins"));
        }
        lines.extend(self.describe_unlisted());
        if !self.from_deck.is_empty() {
            lines.push(format!(
                "decK must create first: {}",
                join_names(&self.from_deck)
            ));
        }
        if !self.left_alone.is_empty() {
            // A kind is a key of the file, such as `routes`, so it is printed unchanged.
            let others: Vec<_> = self
                .left_alone
                .iter()
                .map(|(kind, n)| format!("{kind} ({n})"))
                .collect();
            lines.push(format!("left to decK: {}", others.join(", ")));
        }
        lines
    }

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

/// Joins lines that may have users' text.
pub fn join_lines(lines: &[String]) -> String {
    lines
        .iter()
        .map(|line| replace_controls(line) + "\n")
        .collect()
}

/// Describes the first items, and counts the others in a line that ends with `rest`.
fn list_examples<T, Lines: IntoIterator<Item = String>>(
    items: &[&T],
    describe: fn(&T) -> Lines,
    rest: &str,
) -> Vec<String> {
    let mut lines: Vec<_> = items
        .iter()
        .copied()
        .take(MAX_NAMED)
        .flat_map(describe)
        .collect();
    if is_many(items.len()) {
        lines.push(format!("  and {} more {rest}", items.len() - MAX_NAMED));
    }
    lines
}

fn describe_problem(problem: &ProblemOutput) -> [String; 2] {
    let FilePosition { file, line, path } = &problem.place;
    let place = format_location(file, *line);
    let path = if path.is_empty() {
        String::new()
    } else {
        format!("{path}: ")
    };
    [
        format!("✖ {place}{path}{}", problem.message),
        format!(
            "    {}   {}",
            problem.code,
            adapt_suggestions(&problem.hint)
        ),
    ]
}

fn describe_install(install: &Install) -> Vec<String> {
    let Install {
        plugin, from, to, ..
    } = install;
    let mut lines = vec![match from.as_str() {
        "" => format!("+ install {plugin} {to}"),
        from => format!("~ install {plugin} {from} → {to}"),
    }];
    for file in &install.files {
        lines.push(format!("    file  {} {}", file.change.sign(), file.path));
    }
    for field in &install.fields {
        lines.push(format!("    field {}", field.line().trim()));
    }
    if let Some([old, new]) = install.priority {
        lines.push(format!("    priority {old} → {new}"));
    }
    if install.values_first {
        lines.push(
            "    gets its values first, because it rejects those that Kong has now".to_owned(),
        );
    }
    for DroppedValue { scope, path, old } in &install.dropped {
        lines.push(format!("    drops {path} = {old}, {scope}"));
    }
    lines
}

fn describe_removal(removal: &Removal) -> String {
    let configurations = match removal.configurations {
        Some(0) => String::new(),
        Some(count) => format!(
            ", with its {} in Kong",
            plural::count(count, "configuration")
        ),
        // Their number is unknown.
        None => ", with all its configurations in Kong".to_owned(),
    };
    format!(
        "- remove {} {}{configurations}",
        removal.plugin, removal.version
    )
}

pub fn describe_change(change: &ConfigChange) -> Vec<String> {
    let sign = match Action::parse(&change.action) {
        Some(Action::Create) => '+',
        Some(Action::Delete) => '-',
        _ => '~',
    };
    let mark = |path: &str| {
        let is_marked = change.overwrites.iter().any(|marked| marked == path);
        if is_marked {
            "   ▲ overwrites a change made without kctl"
        } else {
            ""
        }
    };
    let whole_configuration = "";
    let mut lines = vec![format!(
        "{sign} {}, {}{}",
        change.plugin,
        change.scope,
        mark(whole_configuration)
    )];
    for field in &change.fields {
        lines.push(match sign {
            '~' => format!(
                "    {}: {} → {}{}",
                field.path,
                field.old,
                field.new,
                mark(&field.path)
            ),
            '+' => format!("    {}: {}", field.path, field.new),
            // A deletion lists no fields.
            _ => continue,
        });
    }
    lines
}
