//! Remembers where the paths of kong.conf and of the declarative file lead, to notice a redirected
//! link.
//!
//! Root may link kong.conf to a file of its own, and Kong's package then makes Kong's user the
//! owner of that link. So the owner does not show who made a link. The agent trusts the first
//! target that it sees. It accepts another one only if the owner of each link may write that file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use kctl_host::durable::read_json;
use kctl_host::guarded::GuardedPath;
use kctl_net::tls::write_private;
use parking_lot::Mutex;

#[derive(Debug)]
pub struct KnownTargets {
    file: PathBuf,
    /// The real path behind each configured path.
    targets: Mutex<BTreeMap<PathBuf, PathBuf>>,
}

impl KnownTargets {
    pub fn open(state_dir: &Path) -> Self {
        let file = state_dir.join("targets.json");
        Self {
            targets: Mutex::new(read_json(&file).unwrap_or_default()),
            file,
        }
    }

    /// Records that `path` leads to `place`.
    ///
    /// # Errors
    /// If `path` has led elsewhere before, and the owner of a link on the way may not write the
    /// new target.
    pub fn check_and_record(&self, path: &Path, place: &GuardedPath) -> io::Result<()> {
        let target = place.real_path();
        let mut targets = self.targets.lock();
        match targets.get(path) {
            Some(known) if *known == target => return Ok(()),
            Some(_) => place.check_writable()?,
            // No other user can redirect this path, so it needs no record.
            None if place.exposure().is_none() && !place.has_foreign_link() => return Ok(()),
            None => {}
        }
        targets.insert(path.to_owned(), target);
        if let Err(error) = write_private(
            &self.file,
            &serde_json::to_vec(&*targets).unwrap_or_default(),
        ) {
            tracing::warn!(%error, path = %path.display(), "cannot record where a file of Kong is");
        }
        Ok(())
    }
}
