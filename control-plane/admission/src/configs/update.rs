//! A request to change plugin configurations, and the revision that records it.

use std::collections::BTreeSet;

use kctl_kong_config::edit::Conflict;
use kctl_kong_config::message::non_empty;
use kctl_kong_config::{exchange, variables};
use kctl_protocol::configs::SecretFields;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::intent::{Effect, IntendedEffects};
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_protocol::time::Timestamp;
use kctl_rollout::route_watches::collect_scopes;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::incomplete;
use kctl_state::state::configs::{ConfigRevision, RevisionEdits, RevisionWatch};
use kctl_state::state::operation::{RequestKey, TrafficCheck};
use kctl_views::ViewSources;
use kctl_views::configs::summarize;

use super::compared::ComparedRequest;
use super::{accepts_harm, ensure_not_busy, parse_change, parse_intended};
use crate::change::parse_intent;
use crate::policy::choose_check;
use crate::revision::{NAMED_EDITS, record_edits, routes_of};
use crate::{max_watch, request};

/// A validated request for a change.
#[derive(Clone, Debug)]
pub struct ConfigUpdate {
    pub group: GroupName,
    pub request: exchange::ConfigRequest,
    pub key: RequestKey,
    pub reason: String,
    /// The revision that an undo restores; 0 is the time before the first one.
    pub undo_to: Option<u32>,
    pub dry_run: bool,
    /// The fingerprint of the comparison that the user has approved, if any. The
    /// update fails if the comparison now has another result.
    pub approved_fingerprint: Option<String>,
    /// The revision that must still be the newest, if any.
    pub base: Option<u32>,
    /// Whether harm to clients after the change is ignored, reported or rolled back.
    pub check: TrafficCheck,
    /// Limits the wait for traffic, in place of the group's setting.
    pub max_watch_ms: Option<u64>,
    /// What the user has named with `--accept`.
    pub intended: IntendedEffects,
    /// For a revert: the revision whose edits it takes back. Unlike `undo_to`, it keeps later ones.
    pub reverts: Option<u32>,
    /// It is an undo that began while clients were harmed.
    pub is_rescue: bool,
    /// The client's hash of the state that it wants. Only `kctl apply` sends one.
    pub intent: Option<String>,
    /// The texts in `request` that come from environment variables.
    pub variable_values: Vec<String>,
    /// It is an `apply`, or a step of one.
    pub is_from_files: bool,
    /// `--accept harm` allows values that were undone before because they harmed clients.
    pub accepts_harm: bool,
    /// For a revert: the command that the hint repeats if later edits conflict with it.
    pub command: Option<SuggestedCommand>,
    /// No person is there to decide on a conflict, so the revert takes back what it can.
    pub is_way_back: bool,
}

impl ConfigUpdate {
    /// An ordinary update without preconditions.
    pub fn new(group: GroupName, request: exchange::ConfigRequest, key: RequestKey) -> Self {
        Self {
            group,
            request,
            key,
            reason: String::new(),
            undo_to: None,
            dry_run: false,
            approved_fingerprint: None,
            base: None,
            check: TrafficCheck::Enforce,
            max_watch_ms: None,
            intended: IntendedEffects::default(),
            reverts: None,
            is_rescue: false,
            intent: None,
            variable_values: Vec::new(),
            is_from_files: false,
            accepts_harm: false,
            command: None,
            is_way_back: false,
        }
    }

    pub fn parse(request: v1::ApplyConfigsRequest) -> Result<Self, Fault> {
        let body = request::body_hash(&request);
        let configs = request.configs.unwrap_or_default();
        let change = parse_change(&configs)?;
        let key = RequestKey {
            id: request::parse_request_id(&request.request_id)?,
            body,
        };
        Ok(Self {
            reason: request::parse_reason(&request.reason)?,
            dry_run: request.dry_run,
            approved_fingerprint: non_empty(&request.fingerprint),
            // A repair only restores kctl's values where others have changed them. Clients lose
            // what those changes allowed them, so harm is reported but not rolled back.
            check: match choose_check(request.no_traffic_check) {
                check if change.only_restores() => check.min(TrafficCheck::Report),
                check => check,
            },
            is_from_files: !request.intent.is_empty(),
            accepts_harm: accepts_harm(&request.accept),
            max_watch_ms: max_watch::validate(request.max_watch_ms)?,
            intended: parse_intended(&request.accept)?,
            intent: parse_intent(&request.intent)?,
            variable_values: request.variable_values,
            ..Self::new(request::parse_group(&configs.group)?, change, key)
        })
    }

    pub fn is_undo(&self) -> bool {
        self.undo_to.is_some() || self.reverts.is_some()
    }

    /// An undo is never held up, because it may be needed to stop harm to clients.
    pub fn needs_rehearsal(&self) -> bool {
        self.check == TrafficCheck::Enforce && !self.is_undo()
    }

    /// A running operation on a plugin blocks changes of its configurations.
    pub fn ensure_plugins_not_busy(
        &self,
        sources: ViewSources<'_>,
        comparison: &v1::ConfigComparison,
    ) -> Result<(), Fault> {
        // An undo or a repair is exempt, because it may be needed to stop harm to clients.
        if self.is_undo() || self.request.only_restores() {
            return Ok(());
        }
        let plugins = comparison
            .changes
            .iter()
            .map(|change| change.plugin.as_str());
        ensure_not_busy(sources, &self.group, plugins)
    }

    /// The changes that had stopped halfway, and whose missing steps this `apply` replaces.
    pub fn list_completed_changes(&self, state: &ClusterState) -> BTreeSet<u32> {
        match state.groups.get(&self.group) {
            Some(group) if self.is_from_files => {
                let plugins = self.request.list_configured_plugins();
                incomplete::list_replaced(state, group, self.intent.as_ref(), &plugins)
            }
            _ => BTreeSet::new(),
        }
    }

    /// The revision that an earlier try of the same request made.
    pub fn find_own_revision(&self, state: &ClusterState) -> Option<u32> {
        let mut revisions = state.groups.get(&self.group)?.configs.revisions.iter();
        let revision = revisions.find(|revision| revision.request == self.key)?;
        Some(revision.number)
    }

    /// Builds the revision. `sealed_set` names the encrypted file with all its configurations.
    pub fn into_revision(
        self,
        compared: &ComparedRequest,
        sealed_set: Digest,
        edits: RevisionEdits,
        now: Timestamp,
    ) -> ConfigRevision {
        let set = &compared.answer.set;
        let comparison = &compared.answer.comparison;
        let watch = build_watch(&self, compared);
        // A revert equals a return to `undo_to` only if it takes the newest revision back.
        let undo_to = match self.reverts {
            Some(number) if number != compared.base => None,
            _ => self.undo_to,
        };
        ConfigRevision {
            number: compared.base + 1,
            set: sealed_set,
            count: u32::try_from(set.entries.len()).unwrap_or(u32::MAX),
            plugins: set.entries.iter().map(|e| e.name.clone()).collect(),
            summary: summarize(comparison),
            undo_to,
            request: self.key,
            reason: self.reason,
            at: now,
            applied: None,
            edits: Some(edits),
            reverts: self.reverts,
            is_rescue: self.is_rescue,
            intent: self.intent,
            watch: Some(watch),
        }
    }

    /// Builds the record of what the revision changes.
    ///
    /// - `values` names the encrypted file with the old and new values.
    /// - `variable_fields` have had values from environment variables in earlier revisions.
    /// - `completes` comes from [`Self::list_completed_changes`].
    pub fn record_edits(
        &self,
        compared: &ComparedRequest,
        values: Digest,
        mut variable_fields: SecretFields,
        completes: BTreeSet<u32>,
    ) -> RevisionEdits {
        let answer = &compared.answer;
        let changes = &answer.comparison.changes;
        // Such fields are masked. Earlier ones stay listed, because an edit shows the old value.
        variables::record_fields(
            &mut variable_fields,
            &self.variable_values,
            &self.request.entries,
            changes,
        );
        // The way back names the conflicting edits that it leaves in place.
        let kept = if self.is_way_back {
            let named = answer.conflicts.iter().take(NAMED_EDITS);
            named.map(Conflict::subject).collect()
        } else {
            Vec::new()
        };
        RevisionEdits {
            variable_fields,
            is_repair: self.request.only_restores(),
            kept,
            completes,
            meets_drift: answer.meets_drift.clone(),
            has_former_edits: !compared.stored.changed.is_empty(),
            lists_deleted: !answer.set.deleted.is_empty(),
            ..record_edits(changes, values)
        }
    }
}

/// Builds the watch of a revision: the check for harm to clients after the change.
fn build_watch(update: &ConfigUpdate, compared: &ComparedRequest) -> RevisionWatch {
    let answer = &compared.answer;
    let changes = &answer.comparison.changes;
    let noticeable = || changes.iter().filter(|change| change.affects_requests());
    let report = compared.rehearsal.as_ref().map(|result| &result.report);
    let mut watch = RevisionWatch {
        check: update.check,
        max_watch_ms: update.max_watch_ms,
        // A configuration that moves is a deletion and a creation, so both scopes are here.
        scopes: collect_scopes(changes.iter().map(routes_of)),
        intended: update.intended | report.map(RehearsalReport::intent).unwrap_or_default(),
        spares_upstreams: noticeable().next().is_none()
            || report.is_some_and(|report| report.spares_upstreams),
        ..RevisionWatch::default()
    };
    let affected = collect_scopes(noticeable().map(routes_of));
    let mut asked = BTreeSet::from_iter(answer.asked.values().copied());
    // A creation asks for its plugin's own denials, and not for those of an upstream.
    if report.is_some_and(RehearsalReport::only_changes_upstream_requests) {
        asked.remove(&Effect::LockOut);
    }
    for effect in asked {
        let asking = noticeable().filter(|change| answer.asked.get(&change.id) == Some(&effect));
        let scopes = collect_scopes(asking.map(routes_of));
        if scopes == affected {
            watch.intended = watch.intended.with(effect);
        } else if watch.intended.stops(effect) {
            watch.asked.insert(effect, scopes);
        }
    }
    watch
}
