//! Tracks whether Kong has rejected the latest configuration that was posted to `/config`. The
//! Admin API's access log shows the status of each post.

use std::path::Path;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::log_file;
use kctl_kong::logs::posts::{PostLog, PostOutcome};
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

#[derive(Debug, Default)]
pub(super) struct PostWatch {
    log: Option<PostLog>,
    latest: Option<PostOutcome>,
}

impl PostWatch {
    /// Returns a warning from a rejected post until the next accepted one.
    pub fn check(
        &mut self,
        prefix: &Path,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Option<Failure> {
        // A format may follow the name.
        let name = prepared
            .get("admin_access_log")?
            .split_whitespace()
            .next()?;
        let path = log_file::locate_for(tree.master.pid, prefix, name);
        // Open the log anew if the settings now name another file.
        self.log.take_if(|log| log.path() != path);
        let log = self.log.get_or_insert_with(|| PostLog::open(&path));
        self.latest = log.poll().or(self.latest);

        let message = "Kong has rejected the latest configuration that was posted to it, so \
                       changes of routes and endpoints do not reach this node";
        (self.latest? == PostOutcome::Rejected).then(|| Failure::new(Code::POST_REJECTED, message))
    }
}
