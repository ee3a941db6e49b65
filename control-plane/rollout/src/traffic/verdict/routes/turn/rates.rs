//! Tells a change of a route's responses from a change of its clients.
//!
//! The share of 4xx also moves when a bot comes or a client leaves. So this compares the numbers of
//! responses with the numbers that the route's past predicts. `denials` are 401 and 403.

use kctl_protocol::routes::RouteCounts;

/// Successes or denials are gone if at most this part is left.
const MAX_PART_LEFT: f64 = 0.25;
/// At least this part of the 4xx must be new.
const MIN_NEW_PART: f64 = 0.25;
/// One kind of responses replaces another if loss and gain differ by at most this factor.
const MAX_MISMATCH: f64 = 2.0;
/// A time without any success is significant if its probability by chance is at most this.
const MAX_P_VALUE: f64 = 0.01;

// The standard deviations by which a number must differ from its prediction.
const NEW_4XX_DEVIATIONS: f64 = 3.0;
const LARGE_LOSS_DEVIATIONS: f64 = 3.0;
const SMALL_LOSS_DEVIATIONS: f64 = 4.0;
const NEW_SUCCESSES_DEVIATIONS: f64 = 3.5;

/// The responses before a moment, and from then on.
pub(super) struct Rates {
    pub before: RouteCounts,
    pub since: RouteCounts,
    /// The duration of `since`, divided by the duration of `before`.
    pub time_ratio: f64,
}

impl Rates {
    /// Whether 4xx have replaced successes. The 4xx of a bot would come on top of them instead.
    pub fn are_successes_lost(&self) -> bool {
        let since = self.since;
        let expected = self.predict(self.before.successes);
        // Successes that have turned into 5xx are not lost to 4xx.
        let lost = expected - f64::from(since.successes) - f64::from(since.server_errors);
        let usual_4xx = self.predict(self.before.client_errors);
        let new_4xx = f64::from(since.client_errors) - usual_4xx;

        // If a successful client leaves, the share of 4xx rises, but not their number.
        let have_4xx_risen = new_4xx >= MIN_NEW_PART * f64::from(since.client_errors)
            && new_4xx >= NEW_4XX_DEVIATIONS * self.standard_deviation(usual_4xx);
        // The new 4xx must account for a good part of the loss, unless nothing succeeds any more.
        let explains_loss = since.successes == 0 || MAX_MISMATCH * new_4xx >= lost;
        if !have_4xx_risen || !explains_loss {
            return false;
        }

        // Far more new 4xx than lost successes come from a bot, or from clients that retry.
        let matches_loss = MAX_MISMATCH * lost >= new_4xx;
        let deviations = lost / self.standard_deviation(expected);
        let are_most_lost = lost >= (1.0 - MAX_PART_LEFT) * expected;
        if !are_most_lost {
            return matches_loss && deviations >= SMALL_LOSS_DEVIATIONS;
        }
        // A large loss counts if it is beyond chance, even with surplus 4xx. A quiet route has too
        // few successes for the test by deviations, so there all of them must be gone.
        deviations >= LARGE_LOSS_DEVIATIONS
            || (since.successes == 0 && (matches_loss || self.is_lack_of_successes_significant()))
    }

    /// Whether successes have replaced denials. If a denied client just leaves, they do not rise.
    pub fn are_denied_served(&self) -> bool {
        let denials = self.predict(self.before.denials);
        let expected = self.predict(self.before.successes);
        let gained = f64::from(self.since.successes) - expected;
        f64::from(self.since.denials) <= MAX_PART_LEFT * denials
            && (denials / MAX_MISMATCH..=denials * MAX_MISMATCH).contains(&gained)
            && gained >= NEW_SUCCESSES_DEVIATIONS * self.standard_deviation(expected)
    }

    /// Whether it is unlikely that, at a steady rate, all successes fell into `before` and none
    /// into `since`. Unlike a test by standard deviations, this also works with few successes.
    fn is_lack_of_successes_significant(&self) -> bool {
        let part_before = 1.0 / (1.0 + self.time_ratio);
        part_before.powf(self.before.successes.into()) <= MAX_P_VALUE
    }

    /// The count that `since` would have at the former rate.
    fn predict(&self, count_before: u32) -> f64 {
        f64::from(count_before) * self.time_ratio
    }

    /// How far a count differs from its prediction by chance. For requests at random times, the
    /// count has the variance `predicted`, and the prediction adds `predicted * time_ratio`.
    fn standard_deviation(&self, predicted: f64) -> f64 {
        (predicted * (1.0 + self.time_ratio)).sqrt().max(1.0)
    }
}
