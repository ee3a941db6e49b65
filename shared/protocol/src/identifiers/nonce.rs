//! The nonce of an ephemeral node: `ephemeral/GROUP/RANDOM`. A nonce is the random value in an
//! agent's state directory that distinguishes two machines with the same node id.
//!
//! A certificate is valid for one nonce, and a join token certifies only nonces of its own group.
//! So the cluster can keep an ephemeral node in its group without storing anything about the nodes
//! that have gone.

use std::fmt::Display;

use crate::name::GroupName;

const PREFIX: &str = "ephemeral/";

/// The nonce of a new ephemeral node.
pub fn ephemeral(group: &GroupName, random: impl Display) -> String {
    format!("{PREFIX}{group}/{random}")
}

/// The group that the nonce of an ephemeral node names; `None` for the nonce of another node.
pub fn group(nonce: &str) -> Option<&str> {
    Some(nonce.strip_prefix(PREFIX)?.split_once('/')?.0)
}
