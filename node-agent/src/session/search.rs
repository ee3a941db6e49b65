//! Decides which member the agent tries next.
//!
//! The agent tries the members of the control plane round-robin, and a follower redirects it to the
//! leader. Behind a load balancer or a forwarded port, the agent cannot reach the leader's address.
//! It then returns to the address that answered and names the `unreachable_leader`, so that the
//! follower forwards the session instead.
#![deny(clippy::disallowed_methods)]

#[derive(Debug)]
pub(super) struct MemberSearch {
    /// The round-robin position among all known members.
    position: usize,
    /// An address to try before the round-robin goes on.
    next: Option<Next>,
    /// The address that answered last. Whenever another address fails, the agent tries this address
    /// again.
    last_reachable: Option<String>,
    /// The leader that the present attempt goes to.
    attempted_leader: Option<String>,
    /// The last leader that did not answer.
    pub unreachable_leader: Option<String>,
}

#[derive(Debug)]
enum Next {
    Leader(String),
    LastReachable(String),
}

impl MemberSearch {
    /// Begins the round-robin after `position`. `configured` is any member from the agent's
    /// configuration.
    pub(super) fn new(position: usize, configured: String) -> Self {
        Self {
            position,
            next: None,
            // The configured address counts as reachable until it fails.
            last_reachable: Some(configured),
            attempted_leader: None,
            unreachable_leader: None,
        }
    }

    /// Chooses the address to try. `member_at` returns the known member at a round-robin position.
    pub(super) fn next_url(&mut self, member_at: impl FnOnce(usize) -> String) -> String {
        self.attempted_leader = None;
        match self.next.take() {
            Some(Next::Leader(url)) => {
                self.attempted_leader = Some(url.clone());
                url
            }
            Some(Next::LastReachable(url)) => url,
            None => {
                self.position += 1;
                member_at(self.position)
            }
        }
    }

    /// Whether the next attempt follows a redirection, which needs no pause.
    pub(super) fn is_redirected(&self) -> bool {
        matches!(self.next, Some(Next::Leader(_)))
    }

    /// The member at `url` has named `leader`, which is empty if it knows none.
    pub(super) fn record_redirect(&mut self, url: &str, leader: String) {
        self.last_reachable = Some(url.to_owned());
        let names_other_member = !leader.is_empty() && leader != url;
        self.next = names_other_member.then_some(Next::Leader(leader));
    }

    /// The member at `url` has served a session.
    pub(super) fn record_success(&mut self, url: &str) {
        self.last_reachable = Some(url.to_owned());
        self.unreachable_leader = None;
    }

    /// The member at `url` has not answered. The next attempt returns to the address that answered
    /// last, unless that is `url` itself.
    pub(super) fn record_failure(&mut self, url: &str) {
        if let Some(leader) = self.attempted_leader.take() {
            self.unreachable_leader = Some(leader);
        }
        if self.last_reachable.as_deref() == Some(url) {
            self.last_reachable = None;
        }
        self.next = self.last_reachable.clone().map(Next::LastReachable);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_that_reaches_one_address_gets_a_session_in_four_attempts() {
        // Only "balancer" answers. The longest way is: another member, the balancer's redirection,
        // the unreachable leader, and the balancer again, which now forwards the session.
        for position in 0..4 {
            let mut search = MemberSearch::new(position, "balancer".into());
            let mut attempt = || {
                let url = search
                    .next_url(|position| ["m1", "m2", "leader", "balancer"][position % 4].into());
                match url.as_str() {
                    "balancer" if search.unreachable_leader.as_deref() == Some("leader") => {
                        return true;
                    }
                    "balancer" => search.record_redirect(&url, "leader".into()),
                    _ => search.record_failure(&url),
                }
                false
            };
            assert!((0..4).any(|_| attempt()), "{position}");
        }
    }

    #[test]
    fn a_follower_without_a_leader_does_not_keep_the_agent() {
        let mut search = MemberSearch::new(0, "cut-off".into());
        search.record_redirect("cut-off", String::new());
        assert_eq!(search.next_url(|_| "other".into()), "other");
    }
}
