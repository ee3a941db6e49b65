//! The leader's memory of recent rehearsals, so that a command that previews a change of
//! configurations and then applies it rehearses only once. A new leader starts without it, and
//! rehearses again.

use std::collections::VecDeque;
use std::time::Duration;

use kctl_protocol::digest::Digest;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::name::GroupName;
use kctl_state::state::operation::RequestKey;
use kctl_views::rehearsal_result::RehearsalResult;
use tokio::time::Instant;

/// A report has a few kilobytes.
const CAPACITY: usize = 64;
/// Enough to read a preview and confirm it. Routes may change meanwhile, which the leader cannot see.
const LIFETIME: Duration = Duration::from_mins(5);

/// What was rehearsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The comparison with this fingerprint.
    Preview(String),
    /// A request to write. It is tried again if another request commits first.
    Request(RequestKey),
}

/// What else a report depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Conditions {
    pub group: GroupName,
    /// The group's installed releases.
    pub releases: Vec<Digest>,
    /// The effects that the user has accepted, and that therefore fail no rehearsal.
    pub intended: IntendedEffects,
}

#[derive(Debug)]
struct Entry {
    occasion: Occasion,
    conditions: Conditions,
    result: RehearsalResult,
    added_at: Instant,
}

/// The newest first.
#[derive(Debug, Default)]
pub struct RecentRehearsals(VecDeque<Entry>);

impl RecentRehearsals {
    pub(super) fn add(
        &mut self,
        occasion: Occasion,
        conditions: Conditions,
        result: RehearsalResult,
    ) {
        self.0.push_front(Entry {
            occasion,
            conditions,
            result,
            added_at: Instant::now(),
        });
        self.0.truncate(CAPACITY);
    }

    /// The newest matching result, if it passes now. A person may have accepted more effects since,
    /// by confirming its preview. A failure is not reused, because its cause may be gone.
    pub(super) fn find_passed(
        &self,
        occasion: &Occasion,
        conditions: &Conditions,
    ) -> Option<RehearsalResult> {
        let intended = conditions.intended;
        let entry = self.0.iter().find(|entry| {
            let own = &entry.conditions;
            entry.added_at.elapsed() < LIFETIME
                && entry.occasion == *occasion
                && (&own.group, &own.releases) == (&conditions.group, &conditions.releases)
                && (own.intended | intended) == intended
        })?;
        let mut result = entry.result.clone();
        result.report.accept(intended);
        result.find_problem().is_none().then_some(result)
    }
}

#[cfg(test)]
mod tests {
    use kctl_protocol::name::NodeId;
    use kctl_protocol::rehearsal::RehearsalReport;

    use super::*;

    fn preview(number: usize) -> Occasion {
        Occasion::Preview(number.to_string())
    }

    fn conditions() -> Conditions {
        Conditions {
            group: GroupName::parse("default").unwrap(),
            releases: Vec::new(),
            intended: IntendedEffects::default(),
        }
    }

    fn remember_previews(count: usize) -> RecentRehearsals {
        let mut recent = RecentRehearsals::default();
        for number in 0..count {
            let result = RehearsalResult {
                node: NodeId::parse("kong-1").unwrap(),
                report: RehearsalReport::default(),
            };
            recent.add(preview(number), conditions(), result);
        }
        recent
    }

    #[test]
    fn a_report_holds_only_for_its_releases_and_accepted_effects() {
        let recent = remember_previews(1);
        assert!(recent.find_passed(&preview(0), &conditions()).is_some());

        let mut upgraded = conditions();
        upgraded.releases.push(Digest::of(b"2.0.0"));
        assert!(recent.find_passed(&preview(0), &upgraded).is_none());

        let mut accepting = conditions();
        accepting.intended.findings = true;
        assert!(recent.find_passed(&preview(0), &accepting).is_some());

        let mut lenient = remember_previews(1);
        lenient.0[0].conditions = accepting;
        assert!(lenient.find_passed(&preview(0), &conditions()).is_none());
    }

    #[test]
    fn a_full_memory_forgets_its_oldest_report() {
        let recent = remember_previews(CAPACITY + 1);
        assert!(recent.find_passed(&preview(0), &conditions()).is_none());
        assert!(recent.find_passed(&preview(1), &conditions()).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_expires() {
        let recent = remember_previews(1);
        tokio::time::advance(LIFETIME).await;
        assert!(recent.find_passed(&preview(0), &conditions()).is_none());
    }
}
