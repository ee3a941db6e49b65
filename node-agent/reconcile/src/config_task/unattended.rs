//! Decides when an agent that has no leader takes back a revision: if the agent wrote it, and its
//! routes fail every request.
//!
//! Other nodes may write meanwhile. So the agent inverts only its own edits, and only where Kong
//! still has the value that it wrote. The edits have secrets, so they are never stored on disk.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::exchange::{ConfigSet, Question};
use kctl_kong_config::revert::{self, Undone};
use kctl_protocol::configs::{ConfigTask, TakenBackRevision};
use kctl_protocol::spec::NodeSpec;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::WATCH_MS;

/// A leader that is back for this long has read the report of what was taken back.
const REPORTED_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub struct OwnWrites {
    /// By revision: when the agent began to write it, and the part of its set that it edits.
    written: BTreeMap<u32, (Timestamp, ConfigSet)>,
    taken_back: Vec<TakenBackRevision>,
    /// When the agent last took one back, and the revision of its task then.
    last_undo: Option<(Timestamp, u32)>,
    without_leader_at: Timestamp,
}

/// A revision that the agent has to take back now.
#[derive(Debug)]
pub struct DueUndo {
    pub revision: TakenBackRevision,
    /// Its answer has the set to write.
    pub question: Question,
}

impl OwnWrites {
    /// Call it after each round. `set` is that of `task`, with the values that Kong has stored.
    pub fn note_round(
        &mut self,
        task: &ConfigTask,
        spec: &NodeSpec,
        set: &ConfigSet,
        began_at: Timestamp,
    ) {
        let Some(edits) = &set.edits else {
            return;
        };
        if task.write && !task.held && spec.may_take_back.contains_key(&task.revision) {
            let ids: BTreeSet<_> = edits.iter().map(|edit| edit.id()).collect();
            let mut edited = set.clone();
            edited.forget(|entry| entry.id.as_deref().is_none_or(|id| !ids.contains(id)));
            let former = self.written.get(&task.revision);
            let began_at = former.map_or(began_at, |(at, _)| *at);
            self.written.insert(task.revision, (began_at, edited));
        }
    }

    /// Forgets what the leader has settled. Returns what the agent's report has to name.
    pub fn update(
        &mut self,
        spec: &NodeSpec,
        has_leader: bool,
        now: Timestamp,
    ) -> Vec<TakenBackRevision> {
        self.written
            .retain(|revision, _| spec.may_take_back.contains_key(revision));
        if !has_leader {
            self.without_leader_at = now;
        } else if now.since(self.without_leader_at) > REPORTED_MS {
            self.taken_back.clear();
        }
        self.taken_back.clone()
    }

    /// Whether `task` predates an undo of the agent, and so would bring the harm back.
    pub fn is_outdated(&self, task: &ConfigTask, spec: &NodeSpec) -> bool {
        let mut taken_back = self.taken_back.iter();
        self.last_undo
            .is_some_and(|(_, revision)| revision == task.revision)
            && taken_back.any(|own| spec.may_take_back.contains_key(&own.revision))
    }

    /// Finds the newest revision whose routes fail. Call it only without a leader. `count_errors`
    /// gets the key of a revision's routes, and the time of its write.
    pub fn find_due(
        &self,
        spec: &NodeSpec,
        now: Timestamp,
        count_errors: impl Fn(&str, Timestamp) -> Option<u64>,
    ) -> Option<DueUndo> {
        // One suspect goes back at a time, and a watched release goes first.
        let patience_ms = WATCH_MS * if spec.may_roll_back.is_empty() { 1 } else { 3 };
        let undone_at = self.last_undo.map(|(at, _)| at).unwrap_or_default();
        let mut newest_first = self.written.iter().rev();
        newest_first.find_map(|(revision, (written_at, set))| {
            let key = spec.may_take_back.get(revision)?;
            if now.since(undone_at.max(*written_at)) < patience_ms {
                return None;
            }
            let errors = count_errors(key, *written_at)?;
            Some(DueUndo {
                revision: TakenBackRevision {
                    revision: *revision,
                    errors,
                },
                question: ask_for_inverse(set)?,
            })
        })
    }

    pub fn note_undo(&mut self, task: &ConfigTask, undone: TakenBackRevision, now: Timestamp) {
        self.written.remove(&undone.revision);
        self.taken_back.push(undone);
        self.last_undo = Some((now, task.revision));
    }
}

fn ask_for_inverse(set: &ConfigSet) -> Option<Question> {
    let edits = set.edits.as_ref()?;
    let plugins = edits.iter().map(|edit| edit.entry.name.clone()).collect();
    let undone = Undone {
        edits,
        set,
        later: &[],
    };
    let overwrites = false;
    let request = revert::take_back(undone, &plugins, overwrites);
    let mut stored = set.clone();
    stored.mark_applied(|_| false);
    Some(Question {
        stored,
        request,
        ..Question::default()
    })
}

/// The task that writes only the edits of an undo.
pub fn build_undo_task(task: &ConfigTask) -> ConfigTask {
    ConfigTask {
        write: true,
        heal: false,
        keeps_edits: false,
        refused: BTreeMap::new(),
        ..task.clone()
    }
}
