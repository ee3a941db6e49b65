//! Plugins that do not fit on the disk: no partial release remains, the running configuration does
//! not change, and the agent continues once there is free space.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, ReleaseRef};
use kctl_reconcile::reconcile::AgentPolicy;
use kctl_tests::plugins;
use kctl_tests::single_node::Footprint;
use kctl_tests::small_filesystem::SmallFilesystem;
use kctl_tests::wait::deadline;

use super::AgentFixture;
use crate::fixtures::agent::{self, CONVERGED};

const MIB: u64 = 1 << 20;
/// The exit code with which a test ends an agent that reports that it waits.
const WAITING: i32 = 5;

/// A node whose plugin files go to a small file system, and the state that a failed install must
/// not change.
struct SmallDiskNode {
    fixture: AgentFixture,
    disk: SmallFilesystem,
    initial_footprint: Footprint,
    initial_files: Vec<String>,
}

impl SmallDiskNode {
    /// Mounts a tmpfs with these options. Returns `None` if the test must be skipped.
    fn new(options: &str) -> Option<Self> {
        let fixture = AgentFixture::new();
        let lua_dir = fixture.dir.lua_dir();
        let disk = SmallFilesystem::mount(&lua_dir, options)?;

        // Create the directories that the agent creates when it starts.
        let _opened = kctl_node_agent::packages::Packages::open(&lua_dir, None).unwrap();
        let initial_footprint = fixture.node.footprint();
        let initial_files = list_recursively(&lua_dir);
        Some(Self {
            fixture,
            disk,
            initial_footprint,
            initial_files,
        })
    }

    /// Requests a plugin with `count` additional files of `size` bytes each.
    fn request_plugin(&mut self, count: usize, size: usize) -> ReleaseRef {
        let sources = plugins::working(&self.fixture.dir.path("sources"), "big", "1.0.0");
        let lua = sources.join("kong/plugins/big");
        for number in 0..count {
            let text = format!("return {number} --{}", "x".repeat(size));
            fs::write(lua.join(format!("part{number}.lua")), text).unwrap();
        }
        let release = self.fixture.dir.publish(&sources);
        self.fixture.request("big", &release);
        release
    }

    /// Runs an agent until it waits, and ends it. Returns why it waited.
    async fn run_until_waiting(&self) -> Failure {
        let mut reason = None;
        let code = self.run_agent(|failure| {
            reason = Some(failure.clone());
            Some(WAITING)
        });
        assert_eq!(code.await, WAITING);
        reason.unwrap()
    }

    /// Runs an agent and calls `on_wait` whenever it waits. An exit code from that ends the agent.
    async fn run_agent(&self, mut on_wait: impl FnMut(&Failure) -> Option<i32>) -> i32 {
        self.fixture.dir.write_spec(&self.fixture.spec);
        let on_status = |status: &kctl_protocol::spec::NodeStatus| {
            let reason = status.plugins.values().find_map(|p| p.waiting.as_ref())?;
            on_wait(reason)
        };
        agent::run_watched(&self.fixture.dir, AgentPolicy::default(), on_status).await
    }

    /// Fills the disk after the agent has checked the free space, and before it writes the release.
    /// Returns the file that takes the space.
    ///
    /// After its check, the agent creates a staging directory and queues the writes for a blocking
    /// thread. The runtime must have only one such thread. This function keeps it occupied, and
    /// lets queued work pass only while there is no staging directory.
    async fn fill_disk_before_first_write(&self) -> PathBuf {
        let started_at = Instant::now();
        let mut blocker = occupy_blocking_thread();
        while !self.has_staging_directory() {
            assert!(
                started_at.elapsed() < deadline(),
                "the agent stages nothing"
            );
            // The assignment queues a new blocking task, and then ends the previous one. So only
            // the work that the agent has queued between the two can run.
            blocker = occupy_blocking_thread();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        // Leave room for some of the files, so that there is a partial release to clean up.
        let ballast = self.disk.fill(MIB);
        drop(blocker);
        ballast
    }

    fn has_staging_directory(&self) -> bool {
        fs::read_dir(self.fixture.dir.lua_dir().join("staging"))
            .unwrap()
            .flatten()
            .any(|entry| entry.path().join("slot").exists())
    }

    fn assert_unchanged(&self) {
        assert_eq!(self.fixture.node.footprint(), self.initial_footprint);
        assert_eq!(self.fixture.node.reload_count(), 0);
        let files: Vec<_> = list_recursively(&self.fixture.dir.lua_dir())
            .into_iter()
            .filter(|f| f != "ballast")
            .collect();
        assert_eq!(files, self.initial_files);
    }

    fn assert_loaded(&self) {
        assert_eq!(self.fixture.node.loaded("big").as_deref(), Some("1.0.0"));
        assert_eq!(self.fixture.node.reload_count(), 1);
    }
}

/// Queues a task that occupies a blocking thread until the result is dropped.
fn occupy_blocking_thread() -> mpsc::Sender<()> {
    let (sender, receiver) = mpsc::channel();
    tokio::task::spawn_blocking(move || receiver.recv());
    sender
}

/// The paths of everything below a directory, relative to it.
fn list_recursively(top: &Path) -> Vec<String> {
    let mut paths = Vec::new();
    let mut todo = vec![top.to_owned()];
    while let Some(directory) = todo.pop() {
        for entry in fs::read_dir(directory).unwrap().flatten() {
            if entry.file_type().unwrap().is_dir() {
                todo.push(entry.path());
            }
            paths.push(
                entry
                    .path()
                    .strip_prefix(top)
                    .unwrap()
                    .to_string_lossy()
                    .into_owned(),
            );
        }
    }
    paths.sort();
    paths
}

#[tokio::test]
async fn a_plugin_that_does_not_fit_waits_for_free_space() {
    let Some(mut node) = SmallDiskNode::new("size=24m") else {
        return;
    };
    node.request_plugin(3, 1 << 20);

    // `fill` writes a ballast file that leaves only this much space free.
    let ballast = node.disk.fill(6 * MIB);
    let reason = node.run_until_waiting().await;
    assert_eq!(reason.code, Code::DISK_FULL);

    let path = node.fixture.dir.lua_dir();
    let free = node.disk.free_bytes();
    let expected_message = format!(
        "{} has only {free} bytes free, so nothing was changed; free some space",
        path.display()
    );
    assert_eq!(reason.message, expected_message);
    node.assert_unchanged();

    // The same agent continues without help once there is room.
    let code = node.run_agent(|reason| {
        assert_eq!(reason.code, Code::DISK_FULL);
        let _ = fs::remove_file(&ballast);
        None
    });
    assert_eq!(code.await, CONVERGED);
    node.assert_loaded();
}

#[tokio::test]
async fn many_small_files_take_more_room_than_their_bytes() {
    let Some(mut node) = SmallDiskNode::new("size=16m") else {
        return;
    };
    node.request_plugin(1500, 1);

    // Leave 7 MiB free. That is enough for the files' bytes, their archive and the space that the
    // agent keeps in reserve, but not for one page of the file system per file.
    node.disk.fill(7 * MIB);
    let reason = node.run_until_waiting().await;
    assert_eq!(reason.code, Code::DISK_FULL, "{reason}");
    assert!(reason.message.contains("nothing was changed"), "{reason}");
    node.assert_unchanged();
}

#[tokio::test]
async fn running_out_of_inodes_leaves_no_partial_release() {
    // There are enough bytes, but the inodes run out in the middle of the release.
    let Some(mut node) = SmallDiskNode::new("size=64m,nr_inodes=40") else {
        return;
    };
    node.request_plugin(60, 10);
    let reason = node.run_until_waiting().await;
    assert_eq!(reason.code, Code::DISK_FULL);
    assert!(reason.message.starts_with("cannot place "), "{reason}");
    assert!(reason.message.contains("No space left"), "{reason}");

    node.assert_unchanged();
    node.disk.remount("size=64m,nr_inodes=10k");
    assert_eq!(node.run_agent(|_| None).await, CONVERGED);
    node.assert_loaded();
}

#[test]
fn a_disk_that_fills_up_during_the_install_leaves_no_partial_release() {
    let Some(mut node) = SmallDiskNode::new("size=16m") else {
        return;
    };
    node.request_plugin(1500, 10);

    // With one thread of each kind, the test decides when the agent writes.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .max_blocking_threads(1)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let (ballast, reason) = tokio::join!(
            node.fill_disk_before_first_write(),
            node.run_until_waiting()
        );
        assert_eq!(reason.code, Code::DISK_FULL);
        assert!(reason.message.starts_with("cannot place "), "{reason}");
        node.assert_unchanged();

        fs::remove_file(ballast).unwrap();
        assert_eq!(node.run_agent(|_| None).await, CONVERGED);
        node.assert_loaded();
    });
}
