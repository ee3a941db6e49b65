//! Compares a requested change of plugin configurations with what Kong has.
//!
//! The leader sends an agent a [`Question`] with the request and the stored set, the configurations
//! of the newest revision. The agent merges them and compares the result with Kong.

use std::time::Duration;

use kctl_admission::configs::compared::{ComparedRequest, add_warnings};
use kctl_admission::configs::ensure_loaded_everywhere;
use kctl_admission::configs::{question, suspended};
use kctl_kong_config::exchange::{self, Assumptions, Listing, Question, RehearsalRequest};
use kctl_kong_config::filled_size::check_filled_size;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::runtime::Poller;
use kctl_state::state::ClusterState;
use kctl_state::state::operation::TrafficCheck;
use kctl_views::ViewSources;
use kctl_views::configs::config_view;
use kctl_views::rehearsal_result::RehearsalResult;

use super::ConfigApi;
use crate::access::can_read_secrets;

/// The agent that writes a revision needs one round to find a conflict and report it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_POLL: Duration = Duration::from_millis(50);

impl ConfigApi {
    /// The view of a comparison. After a change, `check` watches the group's traffic for harm. The
    /// view warns if that check could not see the traffic.
    pub(super) fn comparison_view(
        &self,
        compared: &ComparedRequest,
        check: TrafficCheck,
    ) -> v1::ConfigComparison {
        let mut view = compared.view(can_read_secrets());
        self.member
            .view(|sources| add_warnings(sources, &compared.group, check, &mut view));
        view
    }

    /// Has an agent compare the request, applied to the newest revision, with Kong. `assumptions`
    /// has the schemas, routes, services and consumers that Kong lacks now, and will have by the
    /// change.
    pub(super) async fn compare_with_kong(
        &self,
        group: GroupName,
        request: exchange::ConfigRequest,
        assumptions: Assumptions,
        rehearsal: Option<RehearsalRequest>,
    ) -> Result<ComparedRequest, Fault> {
        let (mut question, base) = self.build_question(&group, request, assumptions).await?;
        question.rehearsal = rehearsal;
        // The configurations of a plugin are suspended from the start of its removal until it is
        // installed: the set keeps them, but nothing may write them to Kong. So hide them from the
        // agent, and put them back afterwards.
        let plugins = self
            .revisions
            .list_suspended_plugins(&group, &question.stored);
        let suspended_entries = suspended::take_out(&mut question, &plugins);

        let (node, mut answer) = self.comparisons.ask(&group, &question).await?;
        // The newest revision is still being written, and conflicts with another writer.
        if answer.follows_conflict {
            self.wait_for_write(&group).await;
            let message = "an earlier change is still being written, and conflicts with one made without kctl";
            return Err(Fault::new(Code::CONFIG_CHANGED, message)
                .hint("run the command again; if it fails again: kctl status"));
        }
        let rehearsal = question
            .rehearsal
            .and_then(|_| RehearsalResult::read(node, &answer));
        // Messages about problems name each requested configuration by its subject.
        if answer.subjects.is_empty() && !answer.comparison.problems.is_empty() {
            answer.subjects = question.request.list_subjects();
        }

        let mut stored = question.stored;
        suspended::add_deletions(&mut answer.comparison.changes, &stored, &plugins);
        suspended::put_back(&mut stored, &suspended_entries);
        suspended::put_back(&mut answer.set, &suspended_entries);
        let former_harm = self.revisions.find_former_harm(&group, &answer).await?;
        Ok(ComparedRequest {
            variable_fields: self.revisions.copy_variable_fields(&group),
            spells_out_values: question.request.spells_out_values(),
            group,
            base,
            stored,
            answer,
            rehearsal,
            former_harm,
        })
    }

    /// Has an agent list the configurations in Kong and in the newest set, the suspended ones too.
    pub(super) async fn list_configs(
        &self,
        group: &GroupName,
        listing: Listing,
    ) -> Result<Vec<v1::ConfigView>, Fault> {
        let no_change = exchange::ConfigRequest::default();
        let (mut question, _) = self
            .build_question(group, no_change, Assumptions::default())
            .await?;
        question.list = Some(listing);
        let (_, answer) = self.comparisons.ask(group, &question).await?;

        let suspended = self
            .revisions
            .list_suspended_plugins(group, &question.stored);
        let pending_ids = &question.stored.changed;
        let view = |listed| config_view(listed, &suspended, pending_ids);
        Ok(answer.listed.into_iter().map(view).collect())
    }

    /// Also returns the number of the newest revision, whose set the question has; 0 without one.
    async fn build_question(
        &self,
        group: &GroupName,
        request: exchange::ConfigRequest,
        assumptions: Assumptions,
    ) -> Result<(Question, u32), Fault> {
        check_filled_size(&request, &assumptions)?;
        // To a new leader, a node seems to lack every plugin until it has reported.
        let plugins = request.list_configured_plugins();
        let check = |sources: ViewSources<'_>| ensure_loaded_everywhere(sources, group, &plugins);
        if self.member.view(check).is_err() {
            self.member.wait_for_reports(group).await;
        }
        let mut question = self.member.view(|sources| {
            question::build(sources, group, request, assumptions, can_read_secrets())
        })?;
        let newest = self.revisions.copy_newest(group);
        question.stored = self
            .revisions
            .load_current_set(group, newest.as_ref())
            .await?;
        Ok((question, newest.map_or(0, |revision| revision.number)))
    }

    /// Gives the agent a moment to finish writing the newest revision. A new one makes it start
    /// over, so an unbroken stream of them would keep all from ending.
    pub(super) async fn wait_for_write(&self, group: &GroupName) {
        let is_being_written = |state: &ClusterState| {
            let record = state.groups.get(group).filter(|own| own.hold.is_none());
            let newest = record.and_then(|record| record.configs.newest());
            newest.is_some_and(|newest| newest.applied.is_none())
        };
        let poller = Poller::every(WRITE_POLL).for_at_most(WRITE_TIMEOUT);
        while self.member.with_state(is_being_written) && poller.pause().await.is_ok() {}
    }
}
