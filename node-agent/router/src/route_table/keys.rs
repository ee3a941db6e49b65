//! The hashes from which the keys of routes derive. The leader adds up the counts of all nodes by
//! key, so neither these functions nor their inputs may change between versions.

use kctl_protocol::digest::Digest;

use crate::matching::condition::Test;

/// Gives the same number on every node and in every version of the agent.
pub fn hash(text: &str) -> u64 {
    let digest = Digest::of(text.as_bytes());
    u64::from_be_bytes(std::array::from_fn(|index| digest.0[index]))
}

/// Hashes a set of hashes. Their order does not matter.
pub fn combine<'a>(hashes: impl IntoIterator<Item = &'a u64>) -> u64 {
    hashes.into_iter().copied().fold(0, u64::wrapping_add)
}

/// Writes a test as a text that can be hashed.
pub fn describe(test: &Test) -> String {
    match test {
        Test::Equals(text) => format!("== {text}"),
        Test::Prefix(text) => format!("^= {text}"),
        Test::Suffix(text) => format!("=^ {text}"),
        Test::Contains(text) => format!("contains {text}"),
        Test::Regex(pattern) => format!("~ {}", pattern.text()),
    }
}
