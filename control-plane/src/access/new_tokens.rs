//! Makes a new token work on every member at once.
//!
//! A client may present a token to a follower that has not applied its creation yet. The follower
//! therefore catches up with the leader before it rejects an unknown token.

use std::time::Duration;

use kctl_net::tls::Token;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_raft::Consensus;
use kctl_state::state::ClusterState;

/// Longer than an election, and shorter than clients wait for one member.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until this member knows the token, or has caught up with the leader.
///
/// # Errors
/// `NO_QUORUM`, `SHUTTING_DOWN`.
pub(crate) async fn wait_for_token(consensus: &Consensus, token: &Token) -> Result<(), Fault> {
    let id = token.id();
    let is_known = |state: &ClusterState| state.access.tokens.contains_key(&id);
    if consensus.with_state(is_known) {
        return Ok(());
    }

    // A real token is usually replicated before the catch-up ends. Watching for it means that
    // callers with unknown tokens, who also wait for catch-ups, cannot delay this one.
    let token_replicated = consensus.wait_until(is_known);
    tokio::select! {
        biased;
        () = token_replicated => Ok(()),
        caught_up = consensus.catch_up() => caught_up,
        () = tokio::time::sleep(CATCH_UP_TIMEOUT) => {
            let message = format!(
                "this member does not know the token {id}, and cannot catch up with a leader"
            );
            Err(Fault::new(Code::NO_QUORUM, message)
                .hint("try another member, or start members until a majority runs"))
        }
    }
}
