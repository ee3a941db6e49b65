//! A token counts on every member from the moment that its creator has it.

use std::time::Duration;

use kctl_net::tls::Token;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::raft::Consensus;

/// Longer than an election, and shorter than clients wait for one member.
const CATCH_UP: Duration = Duration::from_secs(3);

/// Returns when this member can judge the token: it has the token, or all that the leader has.
///
/// # Errors
/// `NO_QUORUM`, `SHUTTING_DOWN`.
pub async fn learn_token(consensus: &Consensus, token: &Token) -> Result<(), Fault> {
    let id = token.id();
    let is_known = || consensus.with_state(|s| s.access.tokens.contains_key(&id));
    if is_known() {
        return Ok(());
    }

    // A real token usually arrives before the leader's answer, so strangers who wait for one cannot delay it.
    let arrived = async {
        let mut applied = consensus.watch_applied();
        while !is_known() && applied.changed().await.is_ok() {}
    };
    tokio::select! {
        biased;
        () = arrived => Ok(()),
        caught_up = consensus.catch_up() => caught_up,
        () = tokio::time::sleep(CATCH_UP) => {
            let message = format!("this member does not know the token {id}, and cannot catch up with a leader");
            Err(Fault::new(Code::NO_QUORUM, message).hint("try another member, or start members until a majority runs"))
        }
    }
}
