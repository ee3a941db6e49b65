//! Decides whether a rise on a route means that its usual clients are treated wrongly. Shares also
//! move after a fix, and when a bot comes or goes.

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

impl Evidence<'_> {
    /// Whether the symptom has replaced better answers.
    ///
    /// After a fix, requests that used to fail early reach other plugins and upstreams. The errors
    /// and the time that they meet there are not the fault of the fix.
    pub(super) fn is_worse(&self) -> bool {
        let since = success_share(self.since);
        let lowest_before = [Symptom::ServerErrors, Symptom::Rejections]
            .map(|symptom| select_own_past(self.change, self.subject, self.whole_past, symptom))
            .map(|past| success_share(Stretch::sum(past).counts))
            .into_iter()
            .min_by(|one, other| one.ratio().total_cmp(&other.ratio()))
            .unwrap_or_default();
        match self.symptom {
            Symptom::ServerErrors | Symptom::Slow { .. } => {
                !since.exceeds(lowest_before, DRASTIC, Significance::Weak)
            }
            Symptom::Rejections => {
                lowest_before.total == 0 || since.ratio() < lowest_before.ratio()
            }
            Symptom::Admissions => {
                since.ratio() > success_share(self.before.counts).ratio()
                    && self.were_denials_steady()
            }
        }
    }

    fn were_denials_steady(&self) -> bool {
        let (newer, older) = past::split_in_halves(self.past);
        let were_steady_here = newer.denials > 0 && older.denials > 0;
        were_steady_here || (self.before.counts.denials > 0 && self.do_peers_deny())
    }

    /// Whether peers deny about as many requests as this node did, and as they did before. If they
    /// deny more now, the reload may have sent a denied client to them.
    fn do_peers_deny(&self) -> bool {
        let [own, before, since] = [self.before.counts, self.peers_before, self.peers_since]
            .map(|counts| Share::new(counts.denials.into(), counts.answers()));
        since.hits > 0
            && 2.0 * before.ratio() >= own.ratio()
            && !since.is_significantly_above(before, Significance::Weak)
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
        has_ever_admitted || !self.has_admitted_lately(Subject::Total)
    }

    /// Whether the denials began recently, and left only a few successes, such as CORS preflights.
    fn have_denials_replaced_successes(&self) -> bool {
        let before_denials = Stretch::sum(&self.whole_past[self.past.len()..]);
        self.share(self.before.counts).ratio() <= DRASTIC
            && self.before.successes_per_ms() < DRASTIC * before_denials.successes_per_ms()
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
        // In the last wave, the peers have the new release too.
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
        let scale = self.measure_served_ms() as f64 / self.before.ms.max(1) as f64;
        let expected = f64::from(before.successes) * scale;
        let successes = f64::from(self.since.successes);
        match self.symptom {
            Symptom::ServerErrors | Symptom::Slow { .. } => true,
            Symptom::Rejections => {
                let has_new_clients = self.since.answers() as f64
                    > NEW_CLIENTS_RATE * before.answers() as f64 * scale;
                let is_sure_loss = expected - successes >= LOSS_DEVIATIONS * expected.sqrt();
                successes < BOTS_MIN_SUCCESS_RATE * expected && (is_sure_loss || !has_new_clients)
            }
            Symptom::Admissions => {
                let expected_denials = f64::from(before.denials) * scale;
                let lost_denials = expected_denials - f64::from(self.since.denials);
                let gain = successes - expected;
                let is_sure_gain =
                    gain >= (lost_denials / 2.0).max(GAIN_DEVIATIONS * expected.sqrt());
                // More successes alone lower the share of denials too.
                lost_denials >= DRASTIC * expected_denials && (is_sure_gain || self.do_peers_deny())
            }
        }
    }

    /// For how long the node has served requests since the change.
    fn measure_served_ms(&self) -> u64 {
        let node = self.change.node;
        let (_, later) = node.all.split_at(node.node_time(self.change.from));
        later
            .last()
            .map_or(0, |last| last.last.since(later[0].first))
    }
}
