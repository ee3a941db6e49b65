//! Checks for the doctor that Kong's database answers and has all migrations, and reads from it
//! which plugins are in use. Kong's commands run in a temporary (scratch) prefix.

use std::collections::BTreeSet;

use kctl_host::guarded;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::CommandOutput;
use kctl_kong::installation::migrations::DueMigrations;
use kctl_kong::logs::kong_messages::{self, quote};
use kctl_kong::phrases;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::Trials;
use crate::causes::DATABASE as UNUSABLE_DATABASE_CODES;
use crate::facts::DoctorFacts;

/// Exit codes of `kong migrations list`.
const EXIT_NEEDS_BOOTSTRAP: i32 = 3;
const EXIT_PENDING_MIGRATIONS: i32 = 4;
const EXIT_NEW_MIGRATIONS: i32 = 5;
/// The most lines of its output that a finding quotes.
const MAX_QUOTED_LINES: usize = 6;

impl Trials<'_> {
    /// Checks that the database answers and has all migrations. Asks the running Kong first.
    /// If no Admin API has told which plugins are in use, also reads those from the database.
    pub(super) async fn gather_database_facts(
        &self,
        facts: &mut DoctorFacts,
        environment: &Environment,
    ) {
        if let Some(outage) = self.ask_kong_for_outage(facts).await {
            facts.database.failure = Some(outage);
            return;
        }

        if !facts.dialect.can_list_migrations() {
            return;
        }

        facts.database.failure = match self
            .run_with_conf(facts, &["migrations", "list"], environment)
            .await
        {
            Ok(output) => parse_migration_failure(&output),
            // The command hangs while it waits for a database that does not answer.
            Err(failure) if failure.code == Code::KONG_HANGS => {
                Some(Failure::new(Code::DATABASE_UNREACHABLE, failure.message))
            }
            Err(failure) => {
                tracing::debug!(%failure, "could not list the migrations");
                None
            }
        };

        let is_database_unusable = facts
            .database
            .failure
            .as_ref()
            .is_some_and(|failure| UNUSABLE_DATABASE_CODES.contains(&failure.code));
        let has_admin_api_answered = facts.admin_root().is_some();
        if !has_admin_api_answered && !is_database_unusable {
            facts.database.in_use = self.export_used_plugins(facts, environment).await;
        }
    }

    /// The outage of the database, if Kong runs and reports one.
    async fn ask_kong_for_outage(&self, facts: &DoctorFacts) -> Option<Failure> {
        if !facts.is_running() {
            return None;
        }
        let prepared_settings = self.env?;
        let api = self.location.admin_api(prepared_settings)?;
        match api.check_database().await {
            Err(failure) if failure.code == Code::DATABASE_UNREACHABLE => Some(failure),
            _ => None,
        }
    }

    /// Reads the plugins in use from the database, for a Kong whose Admin API does not answer.
    async fn export_used_plugins(
        &self,
        facts: &DoctorFacts,
        environment: &Environment,
    ) -> Option<BTreeSet<String>> {
        let scratch = self.scratch(facts).ok()?;
        let file = scratch.output("export.yml");
        let mut environment = environment.clone();
        // The export fails if a plugin of kong.conf does not load, so list only the bundled ones.
        environment.insert("KONG_PLUGINS".into(), "bundled".into());
        let args = ["config", "db_export", &*file.to_string_lossy()];
        let output = self.run_with_conf(facts, &args, &environment).await.ok()?;
        if !output.succeeded() {
            tracing::debug!(
                words = output.failure_reason(),
                "could not export the configuration"
            );
            return None;
        }
        Some(plugin_names(&guarded::read_to_string(&file).ok()?))
    }
}

/// What `kong migrations list` found wrong with the database.
fn parse_migration_failure(output: &CommandOutput) -> Option<Failure> {
    // Kong's output may contain secrets. `expose` gives the raw text, and `quote` masks them.
    let words = output.error_message();
    let outstanding = outstanding_migrations(output.stdout.expose());
    let (code, text) = match output.code {
        Some(0) => return None,
        Some(EXIT_NEEDS_BOOTSTRAP) => (Code::DATABASE_NEEDS_BOOTSTRAP, words.expose()),
        // Kong calls a migration "pending" if it lacks only `kong migrations finish`.
        Some(EXIT_PENDING_MIGRATIONS)
            if !DueMigrations::parse(output.stdout.expose()).has_new() =>
        {
            (Code::MIGRATIONS_UNFINISHED, outstanding)
        }
        // kctl's `MIGRATIONS_PENDING` means something else: `kong migrations up` has yet to run.
        Some(EXIT_PENDING_MIGRATIONS | EXIT_NEW_MIGRATIONS) => {
            (Code::MIGRATIONS_PENDING, outstanding)
        }
        _ if kong_messages::is_about_database(&words) => {
            return Some(Failure::new(Code::DATABASE_UNREACHABLE, quote(&words)));
        }
        // The command also fails if a plugin does not load. The test of the plugins reports that.
        _ => {
            tracing::debug!(words = quote(&words), "could not list the migrations");
            return None;
        }
    };

    let lines: Vec<&str> = text
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with(phrases::CREATING_PREFIX))
        .take(MAX_QUOTED_LINES)
        .collect();
    Some(Failure::new(code, quote(&lines.join(" ").into())))
}

/// The part of `kong migrations list` about migrations that are left to run.
fn outstanding_migrations(text: &str) -> &str {
    let at = [
        phrases::NEW_MIGRATIONS_HEADING,
        phrases::PENDING_MIGRATIONS_HEADING,
    ]
    .iter()
    .filter_map(|mark| text.find(mark))
    .min();
    at.map_or(text, |at| &text[at..])
}

/// Finds the names of the plugins in the output of `kong config db_export`. Here, only `acl`:
///
/// ```text
/// plugins:
/// - config:
///     name: nested
///   name: acl
/// routes:
/// - name: web
/// ```
fn plugin_names(text: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut is_in_plugins = false;
    for line in text.lines() {
        let is_top_level_key = !line.starts_with([' ', '-', '#']) && !line.is_empty();
        if is_top_level_key {
            is_in_plugins = line.trim_end() == "plugins:";
        }
        let item = line.strip_prefix("- ").or_else(|| line.strip_prefix("  "));
        if is_in_plugins && let Some(name) = item.and_then(|item| item.strip_prefix("name:")) {
            names.insert(name.trim().trim_matches(['"', '\'']).to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_outstanding_migrations_are_shown() {
        let text = "Executed migrations:\n  core: 000_base\n\n\
             New migrations available:\n  foo: 000_base\n";
        assert_eq!(
            outstanding_migrations(text),
            "New migrations available:\n  foo: 000_base\n"
        );
        assert_eq!(outstanding_migrations("other words"), "other words");
    }

    #[test]
    fn plugin_names_are_read_from_an_export() {
        let text = "_format_version: '3.0'\n\
             services:\n\
             - name: web\n  host: x\n\
             plugins:\n\
             - config:\n    name: inner\n  name: golden\n  enabled: false\n\
             - name: \"acl\"\n  tags: ~\n\
             routes:\n\
             - name: r\n";
        let names: Vec<String> = plugin_names(text).into_iter().collect();
        assert_eq!(names, ["acl", "golden"]);
    }
}
