//! Runs `kong migrations` for the plugins of a plan, and for nothing else.
//!
//! Kong's command takes no names: it migrates its core and every listed plugin. So it gets a list of only the planned
//! plugins, and does not run while Kong has migrations of its own left.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::Dialect;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use tokio::time::Instant;

use super::cli::{Cli, CommandOutput};
use crate::gateway::conf::effective::Environment;
use crate::gateway::logs::kong_messages;
use crate::gateway::scratch::Scratch;

/// Time between two checks of migrations that another node runs.
const POLL: Duration = Duration::from_millis(200);

/// Names of migrations by subsystem: `core` or a plugin.
type Names = BTreeMap<String, String>;

/// What `kong migrations list` shows as left to do.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DueMigrations {
    /// `up` runs them. Until then, Kong neither starts nor reloads.
    new: Names,
    /// `finish` runs their second part.
    pending: Names,
}

impl DueMigrations {
    /// Reads the text, because the exit code hides new migrations if there are pending ones too.
    pub fn parse(listed: &str) -> Self {
        let section = |title: &str| {
            let lines = listed
                .lines()
                .skip_while(|line| !line.to_lowercase().starts_with(title))
                .skip(1);
            let rows = lines.map_while(|line| {
                line.trim()
                    .split_once(": ")
                    .filter(|(name, _)| !name.contains(' '))
            });
            rows.map(|(subsystem, names)| (subsystem.to_owned(), names.to_owned()))
                .collect()
        };
        Self {
            new: section("new migrations"),
            pending: section("pending migrations"),
        }
    }

    pub fn has_new(&self) -> bool {
        !self.new.is_empty()
    }
}

/// `core (024_380_to_390), acl (005_next)`; `None` if no subsystem is chosen.
fn named(names: &Names, chosen: impl Fn(&String) -> bool) -> Option<String> {
    let rows = names.iter().filter(|(subsystem, _)| chosen(subsystem));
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
        .filter(|name| !matches!(name.as_str(), "bundled" | "core") && !dialect.has(name))
        .collect())
}

#[derive(Debug)]
pub struct Migrations<'a> {
    pub cli: &'a Cli,
    pub prefix: &'a Path,
    /// The text of a kong.conf that lists the planned plugins.
    pub conf: &'a [u8],
    pub environment: Environment,
    pub dialect: Dialect,
    pub limit: Duration,
    pub planned: BTreeSet<String>,
}

impl Migrations<'_> {
    /// Runs the new migrations of the planned plugins. Kong lets only one node do this at a time; the others wait for it.
    /// Calls `unfinished` first if [`Self::finish`] may have work afterwards.
    ///
    /// # Errors
    /// `MIGRATIONS_NOT_OURS`, `MIGRATIONS_UNFINISHED`, `MIGRATIONS_FAILED`, `DATABASE_UNREACHABLE`.
    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    pub async fn up(&self, unfinished: impl Fn() -> Result<(), Failure>) -> Result<(), Failure> {
        let deadline = Instant::now() + self.limit;
        let is_planned = |name: &String| self.planned.contains(name);
        loop {
            let left = self.list().await?;
            if let Some(others) = named(&left.new, |name| !is_planned(name)) {
                return Err(not_ours(&others, "up"));
            }
            let pending = named(&left.pending, is_planned);
            let Some(new) = named(&left.new, is_planned) else {
                return pending.map_or(Ok(()), |_| unfinished());
            };

            self.kong_is_migrated(&left)?;
            if let Some(pending) = pending {
                let message = format!(
                    "Kong cannot run {new} before {pending} is finished; kctl finishes that once every node of the group runs a \
                     release that has it, so complete that rollout first"
                );
                return Err(Failure::new(Code::MIGRATIONS_UNFINISHED, message));
            }

            unfinished()?;
            let ended = self.run("up", &self.only_planned()).await?;
            // Another node may have run them since the list was made.
            let is_overtaken = ended.words().contains("has pending migrations");
            if !(ended.succeeded() || is_overtaken) || Instant::now() > deadline {
                return Err(failed(&ended));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Runs the second part of the planned plugins' migrations. Returns `false` while another node holds Kong's lock.
    ///
    /// # Errors
    /// As [`Self::up`].
    pub async fn finish(&self) -> Result<bool, Failure> {
        let left = self.list().await?;
        if !left.pending.keys().any(|name| self.planned.contains(name)) {
            return Ok(true);
        }

        self.kong_is_migrated(&left)?;
        let ended = self.run("finish", &self.only_planned()).await?;
        if ended.succeeded() {
            Ok(!ended.stdout.contains("another node"))
        } else {
            Err(failed(&ended))
        }
    }

    /// Returns an error in the middle of an upgrade of Kong.
    fn kong_is_migrated(&self, left: &DueMigrations) -> Result<(), Failure> {
        let custom = custom_plugins(self.conf, &self.dialect)?;
        let kongs = |names, verb| {
            Some(not_ours(
                &named(names, |name| !custom.contains(name))?,
                verb,
            ))
        };
        kongs(&left.pending, "finish")
            .or_else(|| kongs(&left.new, "up"))
            .map_or(Ok(()), Err)
    }

    async fn list(&self) -> Result<DueMigrations, Failure> {
        let ended = self.run("list", &self.environment).await?;
        let left = DueMigrations::parse(&ended.stdout);
        match ended.code {
            Some(0) => Ok(left),
            Some(4 | 5) if left != DueMigrations::default() => Ok(left),
            _ => Err(failed(&ended)),
        }
    }

    fn only_planned(&self) -> Environment {
        let names: Vec<&str> = self.planned.iter().map(String::as_str).collect();
        let mut environment = self.environment.clone();
        environment.insert("KONG_PLUGINS".into(), names.join(","));
        environment
    }

    /// Uses a scratch prefix. In the real one, Kong would read the rendered settings instead of the file.
    async fn run(&self, verb: &str, environment: &Environment) -> Result<CommandOutput, Failure> {
        let scratch = Scratch::new(self.prefix, self.cli)?;
        scratch
            .run(
                self.cli,
                &["migrations", verb],
                self.conf,
                environment,
                self.limit,
            )
            .await
    }
}

fn not_ours(names: &str, verb: &str) -> Failure {
    let message = format!(
        "the database waits for migrations that kctl does not run, because they belong to Kong or to another plugin: {names}; \
         when all nodes are ready for them: kong migrations {verb}"
    );
    Failure::new(Code::MIGRATIONS_NOT_OURS, message)
}

fn failed(ended: &CommandOutput) -> Failure {
    let words = ended.words();
    // Kong reports faulty SQL as an error of its database too.
    let is_unreachable =
        kong_messages::is_about_database(&words) && !words.contains("failed to run migration");
    Failure::new(
        if is_unreachable {
            Code::DATABASE_UNREACHABLE
        } else {
            Code::MIGRATIONS_FAILED
        },
        ended.quoted(),
    )
}
