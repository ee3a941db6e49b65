//! Runs `kong migrations` for the plugins in [`Migrations::planned`], and no others.
//!
//! Kong's command takes no names: it migrates its core and every listed plugin. So it gets a list
//! of only the planned plugins, and does not run while Kong has migrations of its own left.
//!
//! A migration has two parts. Kong lists it as new until `kong migrations up` has run the first,
//! and then as pending until `kong migrations finish` has run the second.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::Dialect;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_protocol::codes::Code;
use kctl_protocol::runtime::{Poller, TimedOut};
use kctl_protocol::spec::Failure;

use super::cli::{CommandOutput, KongCli};
use crate::environment::Environment;
use crate::logs::kong_messages;
use crate::phrases;
use crate::scratch::Scratch;

/// Time between two checks of migrations that another node runs.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Exit codes of `kong migrations list` for a database that has work left.
const EXIT_PENDING: i32 = 4;
const EXIT_NEW: i32 = 5;

/// Names of migrations by subsystem: `core` or a plugin.
type NamesBySubsystem = BTreeMap<String, String>;

/// What `kong migrations list` shows as left to do.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DueMigrations {
    /// `up` runs them. Until then, Kong neither starts nor reloads.
    new: NamesBySubsystem,
    /// `finish` runs their second part.
    pending: NamesBySubsystem,
}

impl DueMigrations {
    /// Reads the text, because the exit code hides new migrations if there are pending ones too.
    pub fn parse(text: &str) -> Self {
        Self {
            new: parse_section(text, "new migrations"),
            pending: parse_section(text, "pending migrations"),
        }
    }

    pub fn has_new(&self) -> bool {
        !self.new.is_empty()
    }
}

/// Reads the lines `SUBSYSTEM: NAMES` below a heading, such as:
///
/// ```text
/// New migrations available:
///   my-auth: 000_base
/// ```
fn parse_section(text: &str, heading: &str) -> NamesBySubsystem {
    text.lines()
        .skip_while(|line| !line.to_lowercase().starts_with(heading))
        .skip(1)
        .map_while(|line| line.trim().split_once(": "))
        // A subsystem is one word. Any other line with a colon ends the section.
        .take_while(|(subsystem, _)| !subsystem.contains(' '))
        .map(|(subsystem, names)| (subsystem.to_owned(), names.to_owned()))
        .collect()
}

/// Formats the selected subsystems like `core (024_380_to_390), acl (005_next)`; `None` without
/// any.
fn describe(names: &NamesBySubsystem, is_selected: impl Fn(&String) -> bool) -> Option<String> {
    let rows = names.iter().filter(|(subsystem, _)| is_selected(subsystem));
    let rows: Vec<String> = rows
        .map(|(subsystem, names)| format!("{subsystem} ({names})"))
        .collect();
    (!rows.is_empty()).then(|| rows.join(", "))
}

/// The plugins in the kong.conf `conf` that do not come with Kong.
pub fn custom_plugins(conf: &[u8], dialect: &Dialect) -> Result<BTreeSet<String>, Failure> {
    let names = NodeConf::parse(conf, dialect.grammar)?
        .plugins()?
        .into_iter();
    Ok(names
        .filter(|name| !matches!(name.as_str(), "bundled" | "core") && !dialect.bundles(name))
        .collect())
}

/// The inputs for migrating some plugins.
#[derive(Debug)]
pub struct Migrations<'a> {
    pub cli: &'a KongCli,
    pub prefix: &'a Path,
    /// The text of a kong.conf that lists the planned plugins.
    pub conf: &'a [u8],
    pub environment: Environment,
    pub dialect: Dialect,
    /// The time limit for one command, and for the wait for another node.
    pub limit: Duration,
    /// The plugins to migrate.
    pub planned: BTreeSet<String>,
}

impl Migrations<'_> {
    /// Runs the new migrations of the planned plugins. Kong lets only one node do this at a time;
    /// the others wait for it.
    ///
    /// `record_unfinished` lets the caller note that [`Self::finish`] has to follow. It is called
    /// before `kong migrations up`, and also if a planned migration is pending already.
    ///
    /// # Errors
    /// `MIGRATIONS_NOT_OURS`, `MIGRATIONS_UNFINISHED`, `MIGRATIONS_FAILED`, `DATABASE_UNREACHABLE`.
    pub async fn up(
        &self,
        record_unfinished: impl Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let poller = Poller::every(POLL_INTERVAL).for_at_most(self.limit);
        // `kong migrations up` may return while another node still migrates, so repeat until the
        // list shows nothing new.
        loop {
            let due = self.list().await?;
            if !due.has_new() {
                if self.has_planned(&due.pending) {
                    record_unfinished()?;
                }
                return Ok(());
            }

            self.ensure_up_can_run(&due)?;
            record_unfinished()?;
            let output = self.run("up", &self.environment_for_planned()).await?;
            if has_up_failed(&output) {
                return Err(command_failure(&output));
            }
            // When the time is up, report what the last `up` has printed.
            if poller.pause().await == Err(TimedOut) {
                return Err(command_failure(&output));
            }
        }
    }

    fn has_planned(&self, names: &NamesBySubsystem) -> bool {
        names.keys().any(|name| self.planned.contains(name))
    }

    /// Fails if other migrations have to run before the new ones of the planned plugins.
    fn ensure_up_can_run(&self, due: &DueMigrations) -> Result<(), Failure> {
        let is_planned = |name: &String| self.planned.contains(name);
        if let Some(unplanned) = describe(&due.new, |name| !is_planned(name)) {
            return Err(foreign_migrations_failure(&unplanned, "up"));
        }
        // Unplanned custom plugins may have pending migrations, but Kong itself must not.
        self.ensure_kong_is_migrated(due)?;

        // Kong rejects `up` while any plugin on its list has a pending migration.
        if let Some(new) = describe(&due.new, is_planned)
            && let Some(pending) = describe(&due.pending, is_planned)
        {
            let message = format!(
                "Kong cannot run {new} before {pending} is finished; \
                 kctl finishes that once every node of the group runs a release that has it, \
                 so complete that rollout first. If it was taken back, you can also leave the \
                 pending migration out of this release"
            );
            return Err(Failure::new(Code::MIGRATIONS_UNFINISHED, message));
        }
        Ok(())
    }

    /// Runs the second part of the planned plugins' migrations. Returns `false` while another node
    /// holds Kong's lock.
    ///
    /// # Errors
    /// As [`Self::up`].
    pub async fn finish(&self) -> Result<bool, Failure> {
        let due = self.list().await?;
        if !self.has_planned(&due.pending) {
            return Ok(true);
        }

        self.ensure_kong_is_migrated(&due)?;
        let output = self.run("finish", &self.environment_for_planned()).await?;
        if output.succeeded() {
            let is_locked = output.stdout.contains(phrases::MIGRATING_ELSEWHERE);
            Ok(!is_locked)
        } else {
            Err(command_failure(&output))
        }
    }

    /// Fails if Kong's core or a bundled plugin has migrations left, as during an upgrade of Kong.
    fn ensure_kong_is_migrated(&self, due: &DueMigrations) -> Result<(), Failure> {
        let custom = custom_plugins(self.conf, &self.dialect)?;
        let comes_with_kong = |name: &String| !custom.contains(name);
        if let Some(pending) = describe(&due.pending, comes_with_kong) {
            return Err(foreign_migrations_failure(&pending, "finish"));
        }
        if let Some(new) = describe(&due.new, comes_with_kong) {
            return Err(foreign_migrations_failure(&new, "up"));
        }
        Ok(())
    }

    async fn list(&self) -> Result<DueMigrations, Failure> {
        let output = self.run("list", &self.environment).await?;
        let due = DueMigrations::parse(output.stdout.expose());
        match output.code {
            Some(0) => Ok(due),
            // If these codes come with an empty list, kctl has not understood the output.
            Some(EXIT_PENDING | EXIT_NEW) if due != DueMigrations::default() => Ok(due),
            _ => Err(command_failure(&output)),
        }
    }

    fn environment_for_planned(&self) -> Environment {
        let names: Vec<&str> = self.planned.iter().map(String::as_str).collect();
        let mut environment = self.environment.clone();
        environment.insert("KONG_PLUGINS".into(), names.join(","));
        environment
    }

    /// Uses a scratch prefix. In the real one, Kong would read the rendered settings instead of the
    /// file.
    async fn run(&self, verb: &str, environment: &Environment) -> Result<CommandOutput, Failure> {
        let scratch = Scratch::new(self.prefix, self.cli)?;
        let command = ["migrations", verb];
        scratch
            .run(self.cli, &command, self.conf, environment, self.limit)
            .await
    }
}

/// If another node has just run `up`, the migrations are pending now. Kong then rejects this node's
/// `up` because of them, which is no failure.
fn has_up_failed(output: &CommandOutput) -> bool {
    let has_run_elsewhere = output
        .error_message()
        .contains(phrases::HAS_PENDING_MIGRATIONS);
    !output.succeeded() && !has_run_elsewhere
}

fn foreign_migrations_failure(names: &str, verb: &str) -> Failure {
    let message = format!(
        "the database waits for migrations that kctl does not run, because they belong to Kong \
         or to another plugin: {names}; when all nodes are ready for them: kong migrations {verb}"
    );
    Failure::new(Code::MIGRATIONS_NOT_OURS, message)
}

fn command_failure(output: &CommandOutput) -> Failure {
    let message = output.error_message();
    // Kong reports faulty SQL as an error of its database too.
    let is_unreachable =
        kong_messages::is_about_database(&message) && !message.contains(phrases::MIGRATION_FAILED);
    let code = if is_unreachable {
        Code::DATABASE_UNREACHABLE
    } else {
        Code::MIGRATIONS_FAILED
    };
    Failure::new(code, output.failure_reason())
}
