//! Wald's sequential test of whether the answers since a change are unusual.
//!
//! It weighs two hypotheses about a symptom, such as 5xx: it is as frequent as before, or a fault
//! now also causes it in half of the remaining requests. On a route that had no errors, one error
//! favours the fault, and a few successes outweigh it again. Where errors are common, it takes
//! several errors. The test only extends a watch; [`super::rise`] decides about harm.

use kctl_protocol::routes::RouteCounts;
use kctl_protocol::statistics::Share;

use super::symptom::Symptom;
use crate::traffic::verdict::finding::Harm;

/// The share of the otherwise good requests that get the symptom under the supposed fault.
const FAULT_SIZE: f64 = 0.5;
/// Answers are unusual if the fault makes them this many times as likely.
const UNUSUAL_RATIO: f64 = 20.0;
/// A few answers give a poor estimate of the usual share. So the estimate adds this many imaginary
/// answers, which have the symptom as often as all routes of the change together.
const PRIOR_ANSWERS: f64 = 20.0;
/// The floor of the usual share. At 0, a single hit would outweigh any number of good answers.
const MIN_SHARE: f64 = 0.001;

/// Lists the kinds of harm that the answers `since` a change point to. `before` is the past of the
/// same routes, and `all_before` that of all routes of the change.
pub(crate) fn list_likely_harms(
    since: RouteCounts,
    before: RouteCounts,
    all_before: RouteCounts,
) -> impl Iterator<Item = Harm> {
    [
        Symptom::ServerErrors,
        Symptom::Rejections,
        Symptom::Redirects,
    ]
    .into_iter()
    .chain(Symptom::find_slowness(before, since))
    .filter(move |symptom| {
        let usual = estimate_usual_share(symptom.share_in(before), symptom.share_in(all_before));
        is_unusual(symptom.share_in(since), usual)
    })
    .map(move |symptom| symptom.harm_in(since))
}

fn estimate_usual_share(own: Share, of_all: Share) -> f64 {
    let hits = own.hits as f64 + PRIOR_ANSWERS * of_all.ratio();
    let with_prior = hits / (own.total as f64 + PRIOR_ANSWERS);
    with_prior.max(own.ratio()).max(MIN_SHARE)
}

/// Sums the log-likelihood ratios of the answers: how much likelier each is with the fault than
/// without. An answer without the symptom has the ratio `(1 - faulty) / (1 - usual)`, which equals
/// `1 - FAULT_SIZE`.
fn is_unusual(sample: Share, usual: f64) -> bool {
    let faulty = usual + FAULT_SIZE * (1.0 - usual);
    let weight_of_hits = sample.hits as f64 * (faulty / usual).ln();
    let weight_of_others = (sample.total - sample.hits) as f64 * (1.0 - FAULT_SIZE).ln();
    weight_of_hits + weight_of_others >= UNUSUAL_RATIO.ln()
}
