//! The members where the agent looks for a leader: the configured ones, and those that the control
//! plane named since.
//!
//! The learned members are stored on the disk, because all configured members may have been
//! replaced before the agent's next start.

use std::path::{Path, PathBuf};

use kctl_host::durable;
use kctl_net::network::Dialer;
use parking_lot::Mutex;

const FILE: &str = "members";

#[derive(Debug)]
pub struct KnownMembers {
    configured: Vec<String>,
    path: PathBuf,
    dialer: Dialer,
    learned: Mutex<Vec<String>>,
}

impl KnownMembers {
    /// `configured` must not be empty. If the stored list is unreadable, the agent learns it again.
    pub fn open(configured: Vec<String>, state_dir: &Path, dialer: Dialer) -> Self {
        let path = state_dir.join(FILE);
        let learned = std::fs::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self {
            configured,
            path,
            dialer,
            learned: Mutex::new(learned.unwrap_or_default()),
        }
    }

    /// The member for the attempt with this number, round-robin over all members.
    pub fn at(&self, attempt: usize) -> String {
        let mut all = self.all();
        all.swap_remove(attempt % all.len())
    }

    pub fn all(&self) -> Vec<String> {
        let learned = self.learned.lock();
        // Learned members first. Keep the configured ones, in case the learned list is wrong.
        let others = self.configured.iter().filter(|url| !learned.contains(url));
        learned.iter().chain(others).cloned().collect()
    }

    /// Like [`Self::at`], over the configured members only.
    pub fn configured(&self, attempt: usize) -> String {
        self.configured[attempt % self.configured.len()].clone()
    }

    /// Stores the members that the control plane named.
    pub fn learn(&self, urls: Vec<String>) {
        // Keep the present list if the new one has an address that this agent's TLS settings
        // forbid.
        let are_all_permitted = urls.iter().all(|url| self.dialer.check(url).is_ok());
        if urls.is_empty() || !are_all_permitted {
            return;
        }

        let mut learned = self.learned.lock();
        // Nothing is stored as long as the control plane names just the configured members.
        let is_known = if learned.is_empty() {
            urls.len() == self.configured.len()
                && urls.iter().all(|url| self.configured.contains(url))
        } else {
            *learned == urls
        };
        if is_known {
            return;
        }
        tracing::info!(?urls, "members of the control plane");
        *learned = urls;
        let bytes = serde_json::to_vec(&*learned).unwrap_or_default();
        if let Err(error) = durable::replace("session.members", &self.path, &bytes) {
            tracing::warn!(%error, "could not store the list of members");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kctl_net::network::{Tcp, dialer};

    use super::*;

    #[test]
    fn learned_and_configured_members_are_both_kept() {
        let dir = tempfile::tempdir().unwrap();
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let dialer = dialer(Arc::new(Tcp), false);
        let open = || KnownMembers::open(vec![url(1), url(2)], dir.path(), dialer.clone());
        let all =
            |members: &KnownMembers, count| (0..count).map(|n| members.at(n)).collect::<Vec<_>>();
        let members = open();
        assert_eq!(all(&members, 2), [url(1), url(2)]);
        members.learn(vec![url(2), url(3)]);
        // Ignored: an unencrypted address off loopback, and an empty list.
        members.learn(vec!["http://192.0.2.1:1".into()]);
        members.learn(Vec::new());
        assert_eq!(all(&members, 3), [url(2), url(3), url(1)]);
        assert_eq!(all(&open(), 3), [url(2), url(3), url(1)]);
    }
}
