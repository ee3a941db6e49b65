//! Names the members whose wall clock is far from most others. Waits do not depend on it, but
//! certificates, tokens, maintenance windows and the times in the history do.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::plural;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Failure;
use kctl_rollout::fleet::Fleet;

const MAX_DIFFERENCE_SECONDS: u64 = 60;

/// `members` says by id how many seconds the cluster's clock is ahead of each member's wall clock.
pub fn find_wrong(members: &BTreeMap<u64, i64>, fleet: &Fleet) -> Vec<v1::Condition> {
    let nodes = fleet.reports.values();
    let mut leads = Vec::from_iter(nodes.filter_map(|report| report.clock_lead_seconds));
    leads.extend(members.values());
    leads.sort_unstable();

    let mut conditions = Vec::new();
    for (id, own) in members {
        let is_far = |lead: &i64| lead.abs_diff(*own) > MAX_DIFFERENCE_SECONDS;
        let far = Vec::from_iter(leads.iter().copied().filter(is_far));
        // `leads` also has the member's own clock.
        if 2 * far.len() < leads.len() {
            continue;
        }
        let usual = far[far.len() / 2];
        // Whole minutes or hours keep the text stable.
        let distance = match (usual.abs_diff(*own) + 30) / 60 {
            minutes @ ..120 => plural::count(minutes, "minute"),
            minutes => plural::count((minutes + 30) / 60, "hour"),
        };
        let side = if *own < usual { "ahead of" } else { "behind" };
        let message = format!("the clock of member {id} is {distance} {side} the other machines'");
        conditions.push(Failure::new(Code::CLOCK_WRONG, message).into());
    }
    conditions
}
