//! A nonce is the random value in an agent's state directory that distinguishes two machines with
//! the same node id. That of an ephemeral node, which joins and leaves without approval, also names
//! its group: `ephemeral/GROUP/RANDOM`.
//!
//! A certificate is valid for one nonce, and a join token certifies only nonces of its own group.
//! So an ephemeral node cannot claim another group, even after the cluster has forgotten the node.

use std::fmt::Display;

use crate::name::GroupName;

const PREFIX: &str = "ephemeral/";

/// The nonce of a new ephemeral node.
pub fn ephemeral(group: &GroupName, random: impl Display) -> String {
    format!("{PREFIX}{group}/{random}")
}

/// The group that the nonce of an ephemeral node names; `None` for the nonce of another node.
pub fn group(nonce: &str) -> Option<&str> {
    let (group, _random) = nonce.strip_prefix(PREFIX)?.split_once('/')?;
    Some(group)
}
