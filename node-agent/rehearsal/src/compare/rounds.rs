//! Judges one request of a *rehearsal*, which sends the same requests to the former and the new
//! release of a plugin before an upgrade. Each time that both get the request is a *round*.
//!
//! 1. If a plugin had a *need*, for something that a rehearsal lacks such as the network, the
//!    request is not rehearsed.
//! 2. If the request has another *outcome*, such as another status or a crash, that is the change.
//! 3. Otherwise its *details* are compared: headers, bodies and the upstream's address.

use super::findings::Change;
use super::needs::{self, EarlierNeeds};
use super::upgrade::{Round, Upgrade};
use super::{details, severity};
use crate::plan::Request;
use crate::run::{Answer, Phase};

/// The result for all rounds of a request.
pub(super) enum Judgement {
    /// With no changes if both releases treat the request alike.
    Compared(Vec<Change>),
    /// With a reason that continues "not rehearsed, because".
    NotRehearsed(String),
}

impl Judgement {
    /// The reason why the request was not rehearsed, if it was not. Such a request is a *gap*.
    pub fn into_gap(self) -> Option<String> {
        match self {
            Self::Compared(_) => None,
            Self::NotRehearsed(reason) => Some(reason),
        }
    }
}

/// How the two outcomes of one round relate.
enum Outcomes {
    Equal,
    Different,
    /// They say nothing about the real Kong, for this reason.
    Inconclusive(String),
}

/// Judges the requests of one upgrade. It must get them in the order in which they were sent,
/// because an earlier request can explain a later one.
pub(super) struct Judge<'a> {
    upgrade: &'a Upgrade<'a>,
    earlier_needs: EarlierNeeds,
}

impl<'a> Judge<'a> {
    pub fn new(upgrade: &'a Upgrade<'a>) -> Self {
        Self {
            upgrade,
            earlier_needs: EarlierNeeds::default(),
        }
    }

    pub fn judge(&mut self, request: &Request, rounds: &[Round<'_>]) -> Judgement {
        let mut changes = Vec::new();
        for &round in rounds {
            match self.compare_outcomes(round) {
                Outcomes::Equal => {}
                Outcomes::Different => changes.push(severity::rate(self.upgrade, request, round)),
                Outcomes::Inconclusive(reason) if changes.is_empty() => {
                    return Judgement::NotRehearsed(reason);
                }
                // The change that an earlier round has shown still stands.
                Outcomes::Inconclusive(_) => break,
            }
        }
        match Change::most_severe(changes) {
            Some(change) => Judgement::Compared(vec![change]),
            None => Judgement::Compared(details::compare(self.upgrade, rounds)),
        }
    }

    fn compare_outcomes(&mut self, round: Round<'_>) -> Outcomes {
        // For example, the new release has lost its `access` handler. A missing network cannot
        // cause that, so check it before looking for needs.
        if has_stopped_checking(self.upgrade.plugin, round) {
            return Outcomes::Different;
        }
        if let Some(reason) = self.explain_by_need(round) {
            return Outcomes::Inconclusive(reason);
        }

        let former = self.upgrade.outcome_of(round.former);
        let new = self.upgrade.outcome_of(round.new);
        if former == new {
            Outcomes::Equal
        } else if round.former.answer == Answer::TimedOut {
            Outcomes::Inconclusive("the former release does not answer in time".into())
        } else if self.upgrade.noise.explains(former, new) {
            // The former release alone has given both of these outcomes to one request.
            Outcomes::Inconclusive("the former release's answers vary".into())
        } else {
            Outcomes::Different
        }
    }

    /// Names a need, of this round or an earlier one, that may have decided the outcomes.
    fn explain_by_need(&mut self, round: Round<'_>) -> Option<String> {
        let former = self.upgrade.outcome_of(round.former);
        let new = self.upgrade.outcome_of(round.new);
        let need = needs::find_in_round(self.upgrade, round)
            .or_else(|| self.earlier_needs.recall(former, new))?;
        self.earlier_needs.remember(former, new, &need);
        if former == new {
            Some(need)
        } else {
            Some(format!("{need} (without it: {former} → {new})"))
        }
    }
}

/// Whether the former release answered the request itself, and the request now reaches the upstream
/// before Kong has even called the new release.
fn has_stopped_checking(plugin: &str, round: Round<'_>) -> bool {
    let was_answered = round.former.answered_by() == Some(plugin);
    let now_passes = round.new.upstream.is_some();
    let is_called_before_upstream =
        round.new.calls.iter().any(|call| {
            call.plugin == plugin && matches!(call.phase, Phase::Rewrite | Phase::Access)
        });
    was_answered && now_passes && !is_called_before_upstream
}
