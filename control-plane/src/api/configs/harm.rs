//! Finds the planned edits of plugin configurations that repeat an edit which was undone because it
//! harmed clients.

use std::collections::BTreeSet;

use kctl_kong_config::edit::{ConfigEdit, Conflict};
use kctl_kong_config::exchange::ConfigAnswer;
use kctl_kong_config::revert::list_repeated;
use kctl_protocol::attention::join_names;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_state::state::changes::harm::{self, TakenBack};

use super::store::RevisionStore;

impl RevisionStore {
    /// Compares the change in the agent's `answer` with the revisions that were taken back for
    /// harm.
    ///
    /// Returns a sentence for each revision and plugin whose edits the change repeats, such as
    /// "this change of … was rolled back for harm in change 7", with how it was taken back.
    pub(super) async fn find_former_harm(
        &self,
        group: &GroupName,
        answer: &ConfigAnswer,
    ) -> Result<Vec<(String, TakenBack)>, Fault> {
        let changes = &answer.comparison.changes;
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        let mut harmful = self.member.with_state(|state| {
            let record = state.groups.get(group);
            record.map_or_else(Vec::new, |record| harm::list_revisions(state, record))
        });
        harmful.retain(|(_, plugin, _)| changes.iter().any(|change| change.plugin == *plugin));

        let mut findings = Vec::new();
        for (revision, plugin, taken_back) in &harmful {
            let mut planned = answer.set.edits.clone().unwrap_or_default();
            planned.retain(|edit| edit.entry.name == *plugin);
            let mut repeated = self.list_repeated_edits(group, *revision, &planned).await?;

            // If a later revision has set the same value again without being undone, a person has
            // accepted that value.
            for later in self.copy_configs(group).revisions {
                let was_kept = harmful.iter().all(|(other, ..)| *other != later.number);
                let has_edited = later.number > *revision && later.edits_of(plugin).is_some();
                if was_kept && has_edited && !repeated.is_empty() {
                    let accepted = self
                        .list_repeated_edits(group, later.number, &planned)
                        .await?;
                    repeated = &repeated - &accepted;
                }
            }
            if !repeated.is_empty() {
                let subjects: Vec<_> = repeated.iter().map(Conflict::subject).collect();
                let sentence = format!("this change of {} {taken_back}", join_names(&subjects));
                findings.push((sentence, *taken_back));
            }
        }
        Ok(findings)
    }

    /// The `planned` edits that `revision` has made too.
    async fn list_repeated_edits(
        &self,
        group: &GroupName,
        revision: u32,
        planned: &[ConfigEdit],
    ) -> Result<BTreeSet<Conflict>, Fault> {
        let loaded = self.load_unmasked_edits(group, revision).await?;
        let (edits, _) = loaded.unwrap_or_default();
        Ok(list_repeated(planned, &edits))
    }
}
