//! Compares what both releases of a plugin did with each request.
//!
//! 1. Compare the request as it was sent.
//! 2. Compare its *bypass*, if it has one. When no invented credential gets past another plugin,
//!    the run repeats the request with that plugin turned off.
//! 3. Decide whether this has tested the plugin. If not, the report says why (a gap).

use super::findings::{Change, Findings};
use super::history::History;
use super::upgrade::{Case, Upgrade};
use super::{gaps, messages, rounds, severity};

pub(super) fn compare(upgrade: &Upgrade<'_>, findings: &mut Findings) {
    let mut history = History::default();
    for (position, request) in upgrade.requests() {
        let as_sent = Case::new(upgrade, position, request);
        // A variant is an edited copy of another request.
        let is_variant = request.variant.is_some();
        // Skip a variant that matches no route here: the real gateway has more routes, and one of
        // them may take it. Only remark on it if nginx itself has refused it.
        if is_variant && as_sent.matches_no_route() {
            findings
                .remarks
                .extend(gaps::find_refusal_by_nginx(&as_sent));
            continue;
        }
        let bypassed = as_sent.bypass();
        let mut cases = std::iter::once(&as_sent).chain(&bypassed);
        findings.changes_upstream =
            findings.changes_upstream || cases.any(messages::changes_upstream);
        findings.admits_clients |= as_sent.is_opened() && severity::is_meant_to_pass(&as_sent);
        for change in rounds::compare(&as_sent, &mut history) {
            findings.add_for_request(&as_sent, change);
        }
        if let Some(case) = &bypassed {
            let mut changes = rounds::compare(case, &mut history);
            // If the request as sent already shows how new configurations affect clients, take only
            // errors and hangs from the bypass.
            if upgrade.plan.changes_configs() && as_sent.has_other_outcome() {
                changes.retain(Change::is_fault);
            }
            for change in changes {
                findings.add_for_request(case, change);
            }
        }
        if !is_variant && let Some(gap) = gaps::find(&as_sent, bypassed.as_ref()) {
            findings.gaps.insert(position, gap);
        }
        findings.remarks.extend(gaps::find_unseen_output(&as_sent));
    }
}
