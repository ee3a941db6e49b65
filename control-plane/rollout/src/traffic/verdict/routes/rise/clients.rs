//! Decides whether a change harms a route's usual clients, once a symptom such as 5xx has risen in
//! its answers. A symptom can also rise because the change is a fix, or a bot comes or goes.
//!
//! The [`Evidence`] has a route's answers `before` and `since` the change, on this node and on its
//! peers, the nodes without the change. `denials` are 401 and 403. The symptom `Rejections` means
//! more 4xx, and `Admissions` means that denials have vanished.
//!
//! `before` normally reaches back only to the last turn: the moment at which the symptom's share
//! last rose or fell. `past` lists the same answers in stretches of time, newest first, and
//! `whole_past` continues that list beyond the turn.

use kctl_protocol::routes::RouteCounts;
use kctl_protocol::statistics::{Share, Significance};

use super::{DRASTIC, Evidence, MIN_ROUTE_ANSWERS, select_own_past};
use crate::traffic::verdict::routes::past::{self, Stretch};
use crate::traffic::verdict::routes::symptom::Symptom;
use crate::traffic::verdict::routes::{RouteChange, TestedRequests};
use crate::traffic::verdict::shares::BOTS_MIN_SUCCESS_RATE;

/// If requests come at more than this multiple of their former rate, there are new clients.
const NEW_CLIENTS_RATE: f64 = 2.0;
/// With new clients, the successes must fall by this many standard deviations to show harm.
const LOSS_DEVIATIONS: f64 = 3.0;
/// By how many standard deviations the successes must rise, to show that denied clients now pass.
const GAIN_DEVIATIONS: f64 = 2.0;
/// Up to one success in this many answers is ignored. It may come from the new release, because new
/// workers answer a few requests before the agent sees the reload.
const STRAY_ONE_IN: u64 = 20;
/// This many answers without a success always suffice to show that the peers deny all clients.
const SUFFICIENT_PEER_ANSWERS: u64 = 20;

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
            Symptom::Redirects => {
                let [since, before] = [self.since, self.before.counts]
                    .map(|counts| success_share(self.symptom.recount(counts)));
                since.ratio() < before.ratio()
            }
            Symptom::Admissions => {
                since.ratio() > success_share(self.before.counts).ratio()
                    && self.were_denials_steady()
            }
        }
    }

    /// The share of successes before the change: since the last turn of the 5xx, or since that of
    /// the 4xx, whichever is lower. So a recent outage of either kind shows in it.
    fn find_lowest_former_success_share(&self) -> Share {
        let share_since_turn_of = |symptom| {
            let past = select_own_past(self.change, self.tested, self.whole_past, symptom);
            success_share(Stretch::sum(past).counts)
        };
        std::cmp::min_by(
            share_since_turn_of(Symptom::ServerErrors),
            share_since_turn_of(Symptom::Rejections),
            |one, other| one.ratio().total_cmp(&other.ratio()),
        )
    }

    /// Whether the former denials were more than a single burst.
    fn were_denials_steady(&self) -> bool {
        let (newer, older) = past::split_in_halves(self.past);
        let were_steady_here = newer.denials > 0 && older.denials > 0;
        were_steady_here || (self.before.counts.denials > 0 && self.do_peers_deny())
    }

    /// Whether the peers show that the denied clients are still there. The peers must have denied
    /// at least half the share that this node did, and still deny some. A higher share than before
    /// proves nothing: the reload may only have moved a denied client from this node to them.
    pub(super) fn do_peers_deny(&self) -> bool {
        let own_before = denial_share(self.before.counts);
        let peers_before = denial_share(self.peers_before);
        let peers_since = denial_share(self.peers_since);
        let were_alike = peers_before.ratio() >= own_before.ratio() / 2.0;
        let deny_more_now = peers_since.is_significantly_above(peers_before, Significance::Weak);
        peers_since.hits > 0 && were_alike && !deny_more_now
    }

    /// Whether the denials vanish because the change repairs a route on which the former release
    /// denied valid clients, rather than opening one that denies on purpose.
    pub(super) fn is_fix(&self) -> bool {
        if self.symptom != Symptom::Admissions {
            return false;
        }
        if self.has_admitted_lately(self.tested) {
            return self.have_denials_replaced_successes();
        }
        // Lately the route denied everybody. That looks intended only if it has always done so,
        // while the former release admitted clients on its other routes.
        let all_routes_of_change = TestedRequests::Total;
        let was_closed_on_purpose =
            !self.has_ever_admitted() && self.has_admitted_lately(all_routes_of_change);
        !was_closed_on_purpose
    }

    /// Whether the route had any success before the change, except under a reverted change.
    fn has_ever_admitted(&self) -> bool {
        let node = self.change.node;
        let changed_at = node.node_time(self.change.at);
        node.spans(self.tested)
            .iter()
            .filter(|span| !past::was_reverted(node, span, self.change.reverted))
            .any(|span| span.last <= changed_at && span.counts.successes > 0)
    }

    /// Whether the denials began recently, and left only a few successes, such as CORS preflights:
    /// at most a quarter ([`DRASTIC`]) of the answers, and of the earlier rate of successes.
    fn have_denials_replaced_successes(&self) -> bool {
        // The last turn is where the denials began.
        let (_, before_turn) = self.whole_past.split_at(self.past.len());
        let before_denials = Stretch::sum(before_turn);
        // The symptom is `Admissions` here, so its share is that of the answers without a denial.
        let admitted_share = self.share(self.before.counts);
        let were_most_denied = admitted_share.ratio() <= DRASTIC;
        let had_successes_collapsed =
            self.before.successes_per_ms() < DRASTIC * before_denials.successes_per_ms();
        were_most_denied && had_successes_collapsed
    }

    /// Whether the former release let requests through, judged by this node's latest answers before
    /// the change, and checked against what its peers have answered since.
    fn has_admitted_lately(&self, tested: TestedRequests) -> bool {
        let RouteChange {
            node, at, reverted, ..
        } = self.change;
        // `tested` may be other routes than `self.tested`, so collect their past.
        let stretches = past::collect(node, tested, at, reverted);
        let since_turn = past::cut_at_last_turn(&stretches, Symptom::Admissions);
        let (newer_half, _) = past::split_in_halves(since_turn);
        let are_successes_negligible =
            u64::from(newer_half.successes) * STRAY_ONE_IN <= newer_half.answers();
        if are_successes_negligible {
            return false;
        }

        // If the peers have no success at all, this node's came from the new release after all.
        // Successes of peers prove nothing: in the last wave they have the new release too.
        let on_peers = self.sum_peer_answers_after_change(tested);
        let min_answers = newer_half.answers().min(SUFFICIENT_PEER_ANSWERS);
        let do_peers_deny_all = on_peers.answers() >= min_answers && on_peers.successes == 0;
        !do_peers_deny_all
    }

    fn sum_peer_answers_after_change(&self, tested: TestedRequests) -> RouteCounts {
        let RouteChange { at, peers, .. } = self.change;
        peers
            .iter()
            .flat_map(|peer| {
                peer.spans(tested)
                    .iter()
                    .filter(move |span| span.first > peer.node_time(at))
            })
            .map(|span| span.counts)
            .sum()
    }

    /// Whether the route's usual clients get other answers, rather than a bot having come or gone.
    pub(super) fn affects_usual_clients(&self) -> bool {
        let before = self.before.counts;
        if before.answers() < MIN_ROUTE_ANSWERS {
            // Too few answers to compute a former rate. Only peers can then show how the route's
            // usual clients are answered.
            return self.peers_since.answers() >= MIN_ROUTE_ANSWERS;
        }
        match self.symptom {
            Symptom::ServerErrors | Symptom::Slow { .. } => true,
            Symptom::Rejections | Symptom::Redirects => self.have_rejections_cost_successes(),
            Symptom::Admissions => self.have_denials_become_successes(),
        }
    }

    /// Whether successes have fallen below `BOTS_MIN_SUCCESS_RATE` times their former rate. A new
    /// bot adds 4xx, but takes no successes away.
    fn have_rejections_cost_successes(&self) -> bool {
        let before = self.symptom.recount(self.before.counts);
        let expected = self.extrapolate(before.successes.into());
        let successes = f64::from(self.symptom.recount(self.since).successes);
        let have_successes_fallen = successes < BOTS_MIN_SUCCESS_RATE * expected;
        // The standard deviation of a count of random events is its square root.
        let is_sure_loss = expected - successes >= LOSS_DEVIATIONS * expected.sqrt();
        let has_new_clients =
            self.since.answers() as f64 > NEW_CLIENTS_RATE * self.extrapolate(before.answers());
        // If the traffic has surged, a bot is the likely cause, so the loss must be beyond chance.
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
        // If the peers still deny requests, the denied clients have not left.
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
        // The answers in `since` begin at `from`, which may be later than the change itself.
        let counted_from = node.node_time(self.change.from);
        // Use the answers of all routes: the node also serves while this route is idle.
        let (_, spans_since) = node.all.split_at(counted_from);
        match (spans_since.first(), spans_since.last()) {
            (Some(oldest), Some(newest)) => newest.last.since(oldest.first),
            _ => 0,
        }
    }
}
