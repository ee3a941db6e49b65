//! Plugins that do not fit on the disk: no partial release remains, the running configuration does not change, and the
//! agent continues once there is free space.

use std::fs;
use std::path::Path;
use std::time::Instant;

use kctl_node_agent::reconcile::AgentPolicy;
use kctl_shared::codes::Code;
use kctl_shared::spec::{Failure, ReleaseRef};
use kctl_tests::plugins;
use kctl_tests::small_filesystem::SmallFilesystem;
use kctl_tests::wait::deadline;

use super::World;
use crate::fixtures::agent;

/// Exit code of an agent that a test ends because it waits.
const WAITS: i32 = 5;

/// A node whose plugin files go to a small file system, and the state that a failed install must not change.
struct Cramped {
    world: World,
    disk: SmallFilesystem,
    before: (String, Vec<String>, Vec<i64>),
    files: Vec<String>,
}

impl Cramped {
    fn new(options: &str) -> Option<Self> {
        let world = World::new();
        let lua_dir = world.job.lua_dir();
        let disk = SmallFilesystem::mount(&lua_dir, options)?;
        // Create the directories that the agent creates when it starts.
        let _opened = kctl_node_agent::packages::Packages::open(&lua_dir, None).unwrap();
        let before = world.node.footprint();
        let files = listing(&lua_dir);
        Some(Self {
            world,
            disk,
            before,
            files,
        })
    }

    /// Requests a plugin with `count` additional files of `size` bytes each.
    fn want(&mut self, count: usize, size: usize) -> ReleaseRef {
        let sources = plugins::good(&self.world.job.path("sources"), "big", "1.0.0");
        let lua = sources.join("kong/plugins/big");
        for number in 0..count {
            let text = format!("return {number} --{}", "x".repeat(size));
            fs::write(lua.join(format!("part{number}.lua")), text).unwrap();
        }
        let release = self.world.release(&sources);
        self.world.want("big", &release);
        release
    }

    /// Runs an agent until it waits, and ends it. Returns why it waited.
    async fn waits(&self) -> Failure {
        let mut why = None;
        let code = self.watched(|failure| {
            why = Some(failure.clone());
            Some(WAITS)
        });
        assert_eq!(code.await, WAITS);
        why.unwrap()
    }

    /// Runs an agent and calls `waiting` whenever it waits. An exit code from `waiting` ends the agent.
    async fn watched(&self, mut waiting: impl FnMut(&Failure) -> Option<i32>) -> i32 {
        let spec = serde_json::to_vec(&self.world.spec).unwrap();
        fs::write(self.world.job.path("spec.json"), spec).unwrap();
        let look = |status: &kctl_shared::spec::NodeStatus| {
            status
                .plugins
                .values()
                .find_map(|p| p.waiting.as_ref())
                .and_then(&mut waiting)
        };
        agent::run_watched(&self.world.job, AgentPolicy::default(), look).await
    }

    fn untouched(&self) {
        assert_eq!(self.world.node.footprint(), self.before);
        assert_eq!(self.world.hups(), 0);
        let files: Vec<_> = listing(&self.world.job.lua_dir())
            .into_iter()
            .filter(|f| f != "ballast")
            .collect();
        assert_eq!(files, self.files);
    }

    fn loaded(&self) {
        assert_eq!(self.world.node.loaded("big").as_deref(), Some("1.0.0"));
        assert_eq!(self.world.hups(), 1);
    }
}

/// The paths of everything below a directory, relative to it.
fn listing(top: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut todo = vec![top.to_owned()];
    while let Some(directory) = todo.pop() {
        for entry in fs::read_dir(directory).unwrap().flatten() {
            if entry.file_type().unwrap().is_dir() {
                todo.push(entry.path());
            }
            found.push(
                entry
                    .path()
                    .strip_prefix(top)
                    .unwrap()
                    .to_string_lossy()
                    .into_owned(),
            );
        }
    }
    found.sort();
    found
}

#[tokio::test]
async fn a_plugin_that_does_not_fit_waits_for_free_space() {
    let Some(mut node) = Cramped::new("size=24m") else {
        return;
    };
    node.want(3, 1 << 20);
    let ballast = node.disk.fill(6 << 20);
    let why = node.waits().await;
    assert_eq!(why.code, Code::DISK_FULL);
    let path = node.world.job.lua_dir();
    let free = node.disk.free();
    let sentence = format!(
        "{} has only {free} bytes free, so nothing was changed; free some space",
        path.display()
    );
    assert_eq!(why.message, sentence);
    node.untouched();

    // The same agent continues without help once there is room.
    let code = node.watched(|why| {
        assert_eq!(why.code, Code::DISK_FULL);
        let _once = fs::remove_file(&ballast);
        None
    });
    assert_eq!(code.await, 0);
    node.loaded();
}

#[tokio::test]
async fn many_small_files_take_more_room_than_their_bytes() {
    let Some(mut node) = Cramped::new("size=16m") else {
        return;
    };
    node.want(1500, 1);
    // Enough for the bytes, their archive and the reserve, but not for one page per file.
    node.disk.fill(7 << 20);
    let why = node.waits().await;
    assert!(why.code == Code::DISK_FULL, "{why}");
    assert!(why.message.contains("nothing was changed"), "{why}");
    node.untouched();
}

#[tokio::test]
async fn running_out_of_inodes_leaves_no_partial_release() {
    // There are enough bytes, but the inodes run out in the middle of the release.
    let Some(mut node) = Cramped::new("size=64m,nr_inodes=40") else {
        return;
    };
    node.want(60, 10);
    let why = node.waits().await;
    assert_eq!(why.code, Code::DISK_FULL);
    assert!(why.message.starts_with("cannot place "), "{why}");
    assert!(why.message.contains("No space left"), "{why}");
    node.untouched();
    node.disk.remount("size=64m,nr_inodes=10k");
    assert_eq!(node.watched(|_| None).await, 0);
    node.loaded();
}

#[test]
fn a_disk_that_fills_up_during_the_install_leaves_no_partial_release() {
    let Some(mut node) = Cramped::new("size=16m") else {
        return;
    };
    node.want(1500, 10);
    let staging = node.world.job.lua_dir().join("staging");
    let has_begun = || {
        fs::read_dir(&staging)
            .unwrap()
            .flatten()
            .any(|work| work.path().join("slot/kong").exists())
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let mut why = None;
    std::thread::scope(|scope| {
        let filler = scope.spawn(|| {
            let start = Instant::now();
            while !has_begun() && start.elapsed() < deadline() {}
            node.disk.fill(0)
        });
        let code = runtime.block_on(node.watched(|failure| {
            why = Some(failure.clone());
            Some(WAITS)
        }));
        let ballast = filler.join().unwrap();
        if code == WAITS {
            node.untouched();
        }
        fs::remove_file(ballast).unwrap();
    });
    match why {
        Some(why) => {
            assert_eq!(why.code, Code::DISK_FULL);
            println!("{why}");
        }
        None => eprintln!("the files were placed before the disk was full"),
    }
    assert_eq!(runtime.block_on(node.watched(|_| None)), 0);
    node.loaded();
}
