//! Replays the log entries of formats 1 to 7 as they were first applied. **This file is frozen.**
//!
//! These releases wrote no snapshot when they stopped, so a small cluster's whole state is its log.
//! They called a format a feature level, and raised it in the log. Each member computes the audit
//! log's hash chain itself, so another result here would silently change stored data.

use std::collections::BTreeSet;
use std::io;

use kctl_protocol::audit::AuditSubject;
use kctl_protocol::format::Format;
use kctl_protocol::name::GroupName;
use kctl_protocol::time::Timestamp;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::{FormerFormat, record_earlier_changes};
use crate::state::access::{AccessChange, TokenPurpose};
use crate::state::audit::{self, AuditDraft, CONTROL_PLANE};
use crate::state::changes::ChangeRecord;
use crate::state::changes::recording::{self, mark_rollback};
use crate::state::command::{Command, Event, LogStamp, Rejection};
use crate::state::configs::{ConfigRevision, Configs, WatchOutcome};
use crate::state::model::ClusterState;
use crate::state::operation::TrafficCheck;
use crate::state::rejections::unknown_group;
use crate::state::{conclude, execute};

/// The file in a member's data directory that has its format. Every release reads it first, and
/// leaves a later format untouched.
pub const FORMAT_FILE: &str = "feature-level";

/// The rules of `apply` that have changed. Each is true for a current state.
impl FormerFormat {
    /// Otherwise tokens that ended lately count against the limit, and logins have no reserve.
    pub(in crate::state) fn limits_only_valid_tokens(self) -> bool {
        !self.is_before(3)
    }

    /// Otherwise a new signature evicts a stored one from a full release.
    pub(in crate::state) fn keeps_stored_signatures(self) -> bool {
        !self.is_before(3)
    }

    pub(in crate::state) fn has_ephemeral_nodes(self) -> bool {
        !self.is_before(3)
    }

    pub(in crate::state) fn changes_shared_modules_together(self) -> bool {
        !self.is_before(4)
    }

    pub(in crate::state) fn ties_operations_to_configs(self) -> bool {
        !self.is_before(5)
    }

    pub(in crate::state) fn lets_way_back_exceed_notes(self) -> bool {
        !self.is_before(5)
    }

    pub(in crate::state) fn records_changes(self) -> bool {
        !self.is_before(6)
    }

    pub(in crate::state) fn spares_revoked_unlimited_tokens(self) -> bool {
        !self.is_before(7)
    }

    /// Otherwise only the newest revision was undone for harm: see [`add_revision`],
    /// [`list_open_watches`] and [`can_record_outcome`].
    pub(in crate::state) fn has_ways_back(self) -> bool {
        !self.is_before(8)
    }
}

/// The automatic undo of a revision was the next revision, and had no step of its own.
pub(in crate::state) fn add_revision(
    changes: &mut Vec<ChangeRecord>,
    configs: &Configs,
    revision: &ConfigRevision,
    author: &str,
) {
    let harmful = configs
        .revision_before(revision)
        .filter(|former| is_undo_due(former) && revision.undo_to == Some(former.number - 1));
    if !harmful.is_some_and(|harmful| mark_rollback(changes, harmful.number, revision.number)) {
        recording::add_revision(changes, configs, revision, author);
        // The migration decides that.
        for change in changes {
            change.rolls_back = false;
        }
    }
}

pub(super) fn is_undo_due(revision: &ConfigRevision) -> bool {
    let outcome = revision.outcome();
    outcome.is_some_and(|outcome| outcome.harm.is_some() && outcome.undo_failure.is_none())
}

/// Former formats watched the newest revision. They also watched the three before it, if these
/// checked for denials.
pub(in crate::state) fn list_open_watches(configs: &Configs) -> Vec<u32> {
    let newest_first = configs.revisions.iter().rev().take(4).enumerate();
    newest_first
        .filter(|(age, revision)| *age == 0 || checks_denials(revision))
        .filter(|(_, revision)| revision.has_open_watch())
        .map(|(_, revision)| revision.number)
        .collect()
}

fn checks_denials(revision: &ConfigRevision) -> bool {
    let mut watch = revision.watch.iter();
    revision
        .edits
        .iter()
        .any(|edits| !edits.by_plugin.is_empty())
        && watch.any(|watch| watch.check == TrafficCheck::Enforce && !watch.accepts_denials)
}

/// Applies [`Command::AcceptDenials`], which only former formats have.
pub(in crate::state) fn accept_denials(
    state: &mut ClusterState,
    group: GroupName,
    revisions: &BTreeSet<u32>,
) -> Result<Vec<Event>, Rejection> {
    let record = state
        .groups
        .get_mut(&group)
        .ok_or_else(|| unknown_group(&group))?;
    for number in revisions {
        if let Some(watch) = record.configs.watch_mut(*number) {
            watch.accepts_denials = true;
        }
    }
    Ok(vec![Event::DenialsAccepted { group }])
}

/// Only the newest revision could have harm. A second outcome said that its undo had failed.
pub(in crate::state) fn can_record_outcome(
    configs: &Configs,
    number: u32,
    outcome: &WatchOutcome,
) -> bool {
    match configs.newest().filter(|newest| newest.number == number) {
        None => outcome.harm.is_none() && list_open_watches(configs).contains(&number),
        Some(newest) => {
            let is_failed_undo = is_undo_due(newest) && outcome.undo_failure.is_some();
            newest.applied.is_some() && (newest.outcome().is_none() || is_failed_undo)
        }
    }
}

/// The commands of one log entry.
#[derive(Debug)]
pub struct FormerEntry {
    header: Header,
    commands: Vec<FormerCommand>,
}

#[derive(Debug, Deserialize)]
struct Header {
    proposed_at: Timestamp,
    #[serde(default)]
    by: Vec<String>,
    /// Only later entries have it.
    format: Option<IgnoredAny>,
}

#[derive(Debug)]
enum FormerCommand {
    Retired(RetiredCommand),
    Kept(Box<Command>),
}

#[derive(Debug, Deserialize)]
enum RetiredCommand {
    RaiseFeatureLevel { level: Format },
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(io::Error::other)
}

impl FormerEntry {
    /// `None` if the entry is of a later format.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn decode(mut bytes: &[u8]) -> io::Result<Option<Self>> {
        let header: Header = decode(bytes)?;
        if header.format.is_some() {
            return Ok(None);
        }
        let untyped = rmpv::decode::read_value(&mut bytes)?;
        let commands = untyped["commands"]
            .as_array()
            .ok_or_else(|| io::Error::other("an entry has no commands"))?
            .iter()
            .map(decode_command)
            .collect::<io::Result<_>>()?;
        Ok(Some(Self { header, commands }))
    }

    /// Applies the entry, which has this `index` in the log.
    pub fn replay(self, state: &mut ClusterState, index: u64) {
        // A log of these formats begins with the first one.
        state.former_format.0.get_or_insert(Format(1));

        let mut authors = self.header.by.iter();
        for (offset, command) in (0..).zip(self.commands) {
            let at = LogStamp {
                index,
                offset,
                proposed_at: self.header.proposed_at.max(state.clock),
            };
            let who = authors.next().map_or(CONTROL_PLANE, String::as_str);
            match command {
                FormerCommand::Retired(RetiredCommand::RaiseFeatureLevel { level }) => {
                    raise(state, at, who, level);
                }
                FormerCommand::Kept(command) => {
                    let drafts = draft_records(state, &command);
                    // The caller got the outcome back then.
                    drop(execute(state, at, who, *command, drafts));
                }
            }
        }
    }
}

fn decode_command(untyped: &rmpv::Value) -> io::Result<FormerCommand> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, untyped)?;
    match decode(&bytes) {
        Ok(retired) => Ok(FormerCommand::Retired(retired)),
        Err(_) => decode(&bytes).map(FormerCommand::Kept),
    }
}

fn raise(state: &mut ClusterState, at: LogStamp, who: &str, level: Format) {
    if level <= state.format() {
        return;
    }
    let raised = FormerFormat::of(level);
    if raised.records_changes() && !state.former_format.records_changes() {
        record_earlier_changes(state);
    }
    if level >= Format(7) {
        state.mark_specs_changed(at);
    }
    state.former_format = raised;

    let draft = AuditDraft {
        verb: "cluster.feature-level",
        subject: AuditSubject::default(),
        detail: level.to_string(),
        ..AuditDraft::default()
    };
    conclude(state, at, who, &[], vec![draft]);
}

/// The audit records of a command, in the words of the state's format.
fn draft_records(state: &ClusterState, command: &Command) -> Vec<AuditDraft> {
    let mut drafts = audit::draft_records(state, command);
    if state.former_format.is_before(6) {
        drafts.retain(|draft| draft.verb != "release.sign");
    }
    if state.former_format.is_before(4) {
        for draft in &mut drafts {
            reword_as_before_four(command, &mut draft.detail);
        }
    }
    drafts
}

fn reword_as_before_four(command: &Command, detail: &mut String) {
    match command {
        Command::AdvanceCursor { from, summary, .. } => {
            *detail = format!("step {from} is over {summary}");
        }
        Command::ChangeAccess { change, .. } => {
            if let AccessChange::Secure { id, token, .. }
            | AccessChange::CreateToken { id, token }
            | AccessChange::ExchangeToken { id, token, .. } = &**change
                && let TokenPurpose::Nodes { uses: 1, .. } | TokenPurpose::Members { uses: 1 } =
                    token.purpose
            {
                // "1 times"
                *detail = format!("{id}: {}s, until {}", token.purpose, token.expires_at);
            }
        }
        _ => {}
    }
}
