//! Decides whether a rise on a route means that its usual clients are treated wrongly. Shares also
//! move after a fix, and when a bot comes or goes.
//!
//! The [`Evidence`] has a route's answers `before` and `since` the change, on this node and on its
//! *peers*, which did not get the change. A *denial* is a 401 or 403. The symptom `Rejections`
//! means more 4xx, and `Admissions` means that denials have vanished.

use kctl_shared::routes::RouteCounts;
use kctl_shared::statistics::{Share, Significance};

use super::{DRASTIC, Evidence, MIN_ROUTE_ANSWERS, select_own_past};
use crate::rollout::traffic::verdict::routes::past::{self, Stretch};
use crate::rollout::traffic::verdict::routes::symptom::Symptom;
use crate::rollout::traffic::verdict::routes::{RouteChange, Subject};
use crate::rollout::traffic::verdict::shares::BOTS_MIN_SUCCESS_RATE;

/// If requests come at more than this multiple of their former rate, there are new clients.
const NEW_CLIENTS_RATE: f64 = 2.0;
/// By how many standard deviations the successes must fall then.
const LOSS_DEVIATIONS: f64 = 3.0;
/// By how many they must rise in place of denials, if no peer shows that the denied clients stayed.
const GAIN_DEVIATIONS: f64 = 2.0;
/// One success in this many answers is a stray one. New workers may answer a few requests before
/// the agent sees the reload.
const STRAY_ONE_IN: u64 = 20;

fn success_share(counts: RouteCounts) -> Share {
    Share::new(counts.successes.into(), counts.answers())
}

fn denial_share(counts: RouteCounts) -> Share {
    Share::new(counts.denials.into(), counts.answers())
}

impl Evidence<'_> {
    /// Whether the symptom has replaced better answers.
    ///
    /// After a fix, requests that used to fail early reach other plugins and upstreams. The errors
    /// and the time that they meet there are not the fault of the fix.
    pub(super) fn is_worse(&self) -> bool {
        let since = success_share(self.since);
        let lowest_before = self.find_lowest_former_success_share();
        match self.symptom {
            Symptom::ServerErrors | Symptom::Slow { .. } => {
                let have_successes_risen_sharply =
                    since.exceeds(lowest_before, DRASTIC, Significance::Weak);
                !have_successes_risen_sharply
            }
            Symptom::Rejections => {
                let had_no_answers = lowest_before.total == 0;
                had_no_answers || since.ratio() < lowest_before.ratio()
            }
            Symptom::Admissions => {
                since.ratio() > success_share(self.before.counts).ratio()
                    && self.were_denials_steady()
            }
        }
    }

    /// 5xx and 4xx may have begun at different times before the change. Takes the worse period.
    fn find_lowest_former_success_share(&self) -> Share {
        let share_in_past_of = |symptom| {
            let past = select_own_past(self.change, self.subject, self.whole_past, symptom);
            success_share(Stretch::sum(past).counts)
        };
        std::cmp::min_by(
            share_in_past_of(Symptom::ServerErrors),
            share_in_past_of(Symptom::Rejections),
            |one, other| one.ratio().total_cmp(&other.ratio()),
        )
    }

    /// Whether the former denials were more than a single burst.
    fn were_denials_steady(&self) -> bool {
        let (newer, older) = past::split_in_halves(self.past);
        let were_steady_here = newer.denials > 0 && older.denials > 0;
        were_steady_here || (self.before.counts.denials > 0 && self.do_peers_deny())
    }

    /// Whether peers deny about as many requests as this node did, and as they did before. If they
    /// deny more now, the reload may have sent a denied client to them.
    fn do_peers_deny(&self) -> bool {
        let own_before = denial_share(self.before.counts);
        let peers_before = denial_share(self.peers_before);
        let peers_since = denial_share(self.peers_since);
        let were_alike = peers_before.ratio() >= own_before.ratio() / 2.0;
        let deny_more_now = peers_since.is_significantly_above(peers_before, Significance::Weak);
        peers_since.hits > 0 && were_alike && !deny_more_now
    }

    /// Whether denials vanish because the former release denied everybody. If it let others in, a
    /// route that never had a success is only closed, and must stay so.
    pub(super) fn is_fix(&self) -> bool {
        if self.symptom != Symptom::Admissions {
            return false;
        }
        if self.has_admitted_lately(self.subject) {
            return self.have_denials_replaced_successes();
        }
        let node = self.change.node;
        let changed_at = node.node_time(self.change.at);
        let has_ever_admitted = node
            .spans(self.subject)
            .iter()
            .filter(|span| !past::was_reverted(node, span, self.change.reverted))
            .any(|span| span.last <= changed_at && span.counts.successes > 0);
        // A route that worked earlier was broken, not closed. So was one on a node where no route
        // had successes.
        has_ever_admitted || !self.has_admitted_lately(Subject::Total)
    }

    /// Whether the denials began recently, and left only a few successes, such as CORS preflights.
    fn have_denials_replaced_successes(&self) -> bool {
        // Both lists are newest first, and `past` ends where the denials began.
        let before_denials = Stretch::sum(&self.whole_past[self.past.len()..]);
        // The symptom is `Admissions` here, so its share is that of the answers without a denial.
        let admitted_share = self.share(self.before.counts);
        let were_most_denied = admitted_share.ratio() <= DRASTIC;
        let had_successes_collapsed =
            self.before.successes_per_ms() < DRASTIC * before_denials.successes_per_ms();
        were_most_denied && had_successes_collapsed
    }

    /// Whether requests succeed under the former release: on the peers now, or else here before.
    fn has_admitted_lately(&self, subject: Subject) -> bool {
        let RouteChange {
            node,
            at,
            peers,
            reverted,
            ..
        } = self.change;
        let past = past::collect(node, subject, at, reverted);
        let (newer, _) = past::split_in_halves(past::cut_at_last_turn(&past, Symptom::Admissions));
        let on_peers: RouteCounts = peers
            .iter()
            .flat_map(|peer| {
                peer.spans(subject)
                    .iter()
                    .filter(move |span| span.first > peer.node_time(at))
            })
            .map(|span| span.counts)
            .sum();
        // Only a lack of successes on the peers is evidence. Their successes prove nothing, because
        // in the last wave they have the new release too.
        let do_peers_deny_all =
            on_peers.answers() >= newer.answers().min(STRAY_ONE_IN) && on_peers.successes == 0;
        let has_successes = u64::from(newer.successes) * STRAY_ONE_IN > newer.answers();
        has_successes && !do_peers_deny_all
    }

    /// Compares the successes with the number that the route's former rates promise.
    pub(super) fn affects_usual_clients(&self) -> bool {
        let before = self.before.counts;
        if before.answers() < MIN_ROUTE_ANSWERS {
            // Without a rate, only peers can show that such clients are served otherwise.
            return self.peers_since.answers() >= MIN_ROUTE_ANSWERS;
        }
        match self.symptom {
            Symptom::ServerErrors | Symptom::Slow { .. } => true,
            Symptom::Rejections => self.have_rejections_cost_successes(),
            Symptom::Admissions => self.have_denials_become_successes(),
        }
    }

    /// A new bot adds 4xx, but takes no successes away.
    fn have_rejections_cost_successes(&self) -> bool {
        let before = self.before.counts;
        let expected = self.extrapolate(before.successes.into());
        let successes = f64::from(self.since.successes);
        let have_successes_fallen = successes < BOTS_MIN_SUCCESS_RATE * expected;
        // The standard deviation of a count of random events is its square root.
        let is_sure_loss = expected - successes >= LOSS_DEVIATIONS * expected.sqrt();
        let has_new_clients =
            self.since.answers() as f64 > NEW_CLIENTS_RATE * self.extrapolate(before.answers());
        have_successes_fallen && (is_sure_loss || !has_new_clients)
    }

    /// A bot that leaves takes denials away, but adds no successes.
    fn have_denials_become_successes(&self) -> bool {
        let before = self.before.counts;
        // Compare numbers, because more successes alone lower the share of denials too.
        let expected_denials = self.extrapolate(before.denials.into());
        let lost_denials = expected_denials - f64::from(self.since.denials);
        if lost_denials < DRASTIC * expected_denials {
            return false;
        }

        let expected_successes = self.extrapolate(before.successes.into());
        let gain = f64::from(self.since.successes) - expected_successes;
        let is_beyond_chance = gain >= GAIN_DEVIATIONS * expected_successes.sqrt();
        let is_sure_gain = is_beyond_chance && gain >= lost_denials / 2.0;
        is_sure_gain || self.do_peers_deny()
    }

    /// How many answers of a kind would have come since the change, at their former rate.
    fn extrapolate(&self, count_before: u64) -> f64 {
        let scale = self.measure_served_ms() as f64 / self.before.ms.max(1) as f64;
        count_before as f64 * scale
    }

    /// For how long the node has served requests since the change.
    fn measure_served_ms(&self) -> u64 {
        let node = self.change.node;
        let (_, later) = node.all.split_at(node.node_time(self.change.from));
        later
            .last()
            .map_or(0, |newest| newest.last.since(later[0].first))
    }
}
