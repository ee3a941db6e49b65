//! Tells a change of a route's responses from a change of its clients.
//!
//! The share of 4xx also moves when a bot comes or a client leaves. So this compares the numbers of
//! responses with the numbers that the route's past predicts. `denials` are 401 and 403.

use kctl_protocol::routes::RouteCounts;

/// Successes or denials are gone if at most this part is left.
const REMNANT: f64 = 0.25;
/// At least this part of the 4xx must be new.
const MIN_NEW_PART: f64 = 0.25;
/// One kind of responses replaces another if loss and gain differ by at most this factor.
const MAX_MISMATCH: f64 = 2.0;
/// A time without any success is significant if its probability by chance is at most this.
const MAX_P_VALUE: f64 = 0.01;

// The standard deviations by which a number must differ from its prediction.
const NEW_REJECTIONS_DEVIATIONS: f64 = 3.0;
const TOTAL_LOSS_DEVIATIONS: f64 = 3.0;
const PARTIAL_LOSS_DEVIATIONS: f64 = 4.0;
const NEW_SUCCESSES_DEVIATIONS: f64 = 3.5;

/// The responses before a moment, and from then on.
pub(super) struct Rates {
    pub before: RouteCounts,
    pub since: RouteCounts,
    /// The time of `since`, divided by the time of `before`.
    pub time_ratio: f64,
}

impl Rates {
    /// Whether 4xx have replaced successes. The 4xx of a bot come on top of them.
    pub fn are_successes_lost(&self) -> bool {
        let since = self.since;
        let expected = self.predict(self.before.successes);
        let lost = expected - f64::from(since.successes) - f64::from(since.server_errors);
        let usual_rejections = self.predict(self.before.client_errors);
        let added = f64::from(since.client_errors) - usual_rejections;

        // If a successful client leaves, the share of 4xx rises, but not their number.
        let are_rejections_new = added >= MIN_NEW_PART * f64::from(since.client_errors)
            && added >= NEW_REJECTIONS_DEVIATIONS * self.find_deviation(usual_rejections);
        // The new 4xx must account for a good part of the loss, unless nothing succeeds any more.
        let explains_loss = since.successes == 0 || MAX_MISMATCH * added >= lost;
        if !are_rejections_new || !explains_loss {
            return false;
        }

        // Far more new 4xx than lost successes would come from new clients.
        let has_same_clients = MAX_MISMATCH * lost >= added;
        let deviations = lost / self.find_deviation(expected);
        let are_successes_gone = lost >= (1.0 - REMNANT) * expected;
        if are_successes_gone {
            // Clients that retry look like a bot, so then the loss has to be beyond chance.
            let is_total = since.successes == 0
                && (has_same_clients || self.is_lack_of_successes_significant());
            is_total || deviations >= TOTAL_LOSS_DEVIATIONS
        } else {
            has_same_clients && deviations >= PARTIAL_LOSS_DEVIATIONS
        }
    }

    /// Whether successes have replaced denials. If a denied client just leaves, they do not rise.
    pub fn are_denied_served(&self) -> bool {
        let denials = self.predict(self.before.denials);
        let expected = self.predict(self.before.successes);
        let gained = f64::from(self.since.successes) - expected;
        f64::from(self.since.denials) <= REMNANT * denials
            && (denials / MAX_MISMATCH..=denials * MAX_MISMATCH).contains(&gained)
            && gained >= NEW_SUCCESSES_DEVIATIONS * self.find_deviation(expected)
    }

    /// Whether it is unlikely that, at a steady rate, all successes fell into `before` and none
    /// into `since`. Unlike a test by standard deviations, this also works with few successes.
    fn is_lack_of_successes_significant(&self) -> bool {
        let part_before = 1.0 / (1.0 + self.time_ratio);
        part_before.powf(self.before.successes.into()) <= MAX_P_VALUE
    }

    fn predict(&self, count_before: u32) -> f64 {
        f64::from(count_before) * self.time_ratio
    }

    /// The standard deviation of a number around its prediction, which is itself subject to chance.
    fn find_deviation(&self, predicted: f64) -> f64 {
        (predicted * (1.0 + self.time_ratio)).sqrt().max(1.0)
    }
}
