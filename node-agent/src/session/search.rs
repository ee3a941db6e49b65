//! Decides which member the agent tries next.
//!
//! A session with the leader itself is cheapest. But behind a load balancer or a forwarded port, the agent reaches only one
//! address. So it asks followers for the leader, and lets them forward only when it could not reach that leader.
#![deny(clippy::disallowed_methods)]

#[derive(Debug)]
pub(super) struct MemberSearch {
    /// Counts through all known members.
    turn: usize,
    next: Option<Next>,
    /// The address that answered last. Whenever another address fails, the agent tries this address again.
    entry: Option<String>,
    /// The leader that the present attempt goes to.
    leader: Option<String>,
    /// The last leader that did not answer.
    pub unreachable: Option<String>,
}

#[derive(Debug)]
enum Next {
    Leader(String),
    Entry(String),
}

impl MemberSearch {
    pub(super) fn new(turn: usize, configured: String) -> Self {
        Self {
            turn,
            next: None,
            entry: Some(configured),
            leader: None,
            unreachable: None,
        }
    }

    /// The address to try. `at`: the known member for a turn.
    pub(super) fn next(&mut self, at: impl FnOnce(usize) -> String) -> String {
        self.leader = None;
        match self.next.take() {
            Some(Next::Leader(url)) => self.leader.insert(url).clone(),
            Some(Next::Entry(url)) => url,
            None => {
                self.turn += 1;
                at(self.turn)
            }
        }
    }

    /// Whether the next attempt follows a redirection, which needs no pause.
    pub(super) fn is_redirected(&self) -> bool {
        matches!(self.next, Some(Next::Leader(_)))
    }

    /// `leader` is empty if the member knows none.
    pub(super) fn redirected(&mut self, url: &str, leader: String) {
        self.entry = Some(url.to_owned());
        self.next = (!leader.is_empty() && leader != url).then_some(Next::Leader(leader));
    }

    pub(super) fn served(&mut self, url: &str) {
        (self.entry, self.unreachable) = (Some(url.to_owned()), None);
    }

    pub(super) fn failed(&mut self, url: &str) {
        self.unreachable = self.leader.take().or(self.unreachable.take());
        self.entry.take_if(|entry| entry == url);
        self.next = self.entry.clone().map(Next::Entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_that_reaches_one_address_gets_a_session_in_four_attempts() {
        for turn in 0..4 {
            let mut search = MemberSearch::new(turn, "balancer".into());
            let mut attempt = || {
                let url = search.next(|turn| ["m1", "m2", "leader", "balancer"][turn % 4].into());
                match url.as_str() {
                    "balancer" if search.unreachable.as_deref() == Some("leader") => return true,
                    "balancer" => search.redirected(&url, "leader".into()),
                    _ => search.failed(&url),
                }
                false
            };
            assert!((0..4).any(|_| attempt()), "{turn}");
        }
    }

    #[test]
    fn a_follower_without_a_leader_does_not_keep_the_agent() {
        let mut search = MemberSearch::new(0, "cut-off".into());
        search.redirected("cut-off", String::new());
        assert_eq!(search.next(|_| "other".into()), "other");
    }
}
