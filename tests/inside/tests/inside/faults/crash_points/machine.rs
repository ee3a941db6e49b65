//! The node of the crash point tests, and its invariants.
//!
//! Its agent runs in a process of its own, so that a fault can end it at a *point*: a named place
//! in a durable write, such as `conf.write.renamed`. The agent keeps releases in
//! `store/PLUGIN/DIGEST`. Kong's Lua path names a *link directory*, `gen/N`, which links to them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_package::hash_tree;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::{Grant, NodeSpec, PluginSpec, ReleaseRef};
use kctl_tests::plugins;
use kctl_tests::single_node::Node;

use crate::fixtures::agent::{AgentDir, DIR_VARIABLE, GAVE_UP};

const PLUGIN: &str = "hello";

/// The steps of a plugin's life cycle, in order.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Change {
    Install,
    Upgrade,
    Disable,
    Delete,
}

impl Change {
    pub const ALL: [Self; 4] = [Self::Install, Self::Upgrade, Self::Disable, Self::Delete];
}

/// The state of a node after a change. It must be the same with and without a fault.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeState {
    /// With a placeholder for the link directory.
    conf: String,
    loaded: Option<String>,
    stored_releases: BTreeSet<PathBuf>,
    link_dirs: usize,
    /// Temporary files that the agent should have deleted.
    leftovers: Vec<PathBuf>,
}

#[derive(Debug)]
pub struct Machine {
    node: Node,
    dir: AgentDir,
    releases: [ReleaseRef; 2],
    /// The generation of the last spec.
    generation: u64,
    /// kong.conf without the plugin.
    original_conf: String,
}

impl Machine {
    pub fn new() -> Self {
        let node = Node::started("plugins = bundled # ours come after\n");
        let dir = AgentDir::create(&node);
        let releases = ["1.0.0", "2.0.0"]
            .map(|version| dir.publish(&plugins::working(&dir.path("sources"), PLUGIN, version)));
        let original_conf = node.read_conf();
        Self {
            node,
            dir,
            releases,
            generation: 0,
            original_conf,
        }
    }

    /// Makes the change without a fault. Returns the points that the agent passed, in order, each
    /// once.
    pub fn apply(&mut self, change: Change) -> Vec<String> {
        let trace = self.dir.path("trace");
        let _ = fs::remove_file(&trace);
        self.request(change);
        let code = self.run_agent(&[("KCTL_TEST_FAULT_TRACE", trace.to_str().unwrap())]);
        assert_eq!(code, Some(0), "{change:?}, undisturbed");
        let mut points: Vec<String> = Vec::new();
        for line in fs::read_to_string(&trace).unwrap().lines() {
            if !points.iter().any(|p| p == line) {
                points.push(line.to_owned());
            }
        }
        points
    }

    /// Makes the change with `fault` injected at `point`, lets a new agent recover, and checks that
    /// the node ends in `expected_state`.
    pub fn apply_with_fault(
        &mut self,
        change: Change,
        point: &str,
        fault: &str,
        expected_state: &NodeState,
    ) {
        let replay = format!("{change:?}:{point}").to_lowercase();
        eprintln!("{fault} at KCTL_TEST_POINT={replay}");
        self.request(change);
        let code = self.run_agent(&[("KCTL_TEST_FAULT", &format!("{point}:{fault}"))]);
        self.assert_invariants();

        // A power cut takes Kong down with the agent.
        let was_killed = code.is_none();
        if fault == "power" && was_killed {
            self.power_cycle_kong();
            self.assert_invariants();
        }
        if code == Some(GAVE_UP) {
            // Request the change again, as an operator would.
            self.request(change);
        }
        if code != Some(0) {
            assert_eq!(self.run_agent(&[]), Some(0), "after {fault} at {replay}");
        }
        self.assert_invariants();
        assert_eq!(self.state(), *expected_state, "after {fault} at {replay}");
    }

    /// Writes the spec for the next agent.
    fn request(&mut self, change: Change) {
        self.generation += 1;
        let [first, second] = self.releases.clone();
        let (enabled, staged) = match change {
            Change::Install => (Some(first.clone()), vec![first]),
            Change::Upgrade => (Some(second.clone()), vec![second]),
            Change::Disable => (None, vec![second]),
            Change::Delete => (None, vec![]),
        };
        let plugin = PluginSpec {
            grant: Grant {
                index: self.generation,
                offset: 0,
            },
            operation: OperationId::new(format!("{change:?}")),
            enabled,
            staged: staged.into_iter().collect(),
            ..PluginSpec::default()
        };
        let epoch = 1;
        let spec = NodeSpec {
            plugins: [(PluginName::parse(PLUGIN).unwrap(), plugin)].into(),
            ..NodeSpec::empty(NodeId::parse("n1").unwrap(), epoch, self.generation)
        };
        self.dir.write_spec(&spec);
    }

    /// Runs an agent. Returns its exit code, or `None` if it was killed.
    fn run_agent(&self, environment: &[(&str, &str)]) -> Option<i32> {
        // The agent is this test executable again, running only the test `child`.
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", "faults::crash_points::child", "--nocapture"])
            .env(DIR_VARIABLE, &self.dir.root);
        let output = command.envs(environment.iter().copied()).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        if output.status.code().is_some_and(|c| c != 0) {
            eprintln!("{stderr}");
        }
        output.status.code()
    }

    /// Restarts Kong as after a power failure: kills it, and starts it with the files on disk, like
    /// its supervisor.
    fn power_cycle_kong(&self) {
        let master = self.node.pid().unwrap();
        // Stop the master first, so that it starts no more workers.
        self.node.signal("STOP");
        let workers: Vec<i32> = procfs::process::all_processes()
            .unwrap()
            .flatten()
            .filter(|p| p.stat().is_ok_and(|stat| stat.ppid == master))
            .map(|p| p.pid())
            .collect();
        for pid in [master].into_iter().chain(workers) {
            let _ = Command::new("kill")
                .arg("-KILL")
                .arg(pid.to_string())
                .status();
        }

        // Kong counts as running while a process has its id.
        kctl_tests::until("the master to be gone", || {
            (!Path::new("/proc").join(master.to_string()).exists()).then_some(())
        });
        kctl_tests::until("the ports", || {
            self.node
                .ports
                .iter()
                .all(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok())
                .then_some(())
        });
        self.node.start();
    }

    pub fn state(&self) -> NodeState {
        let lua = self.dir.lua_dir();
        let conf = self.node.read_conf();
        let conf = match self.link_dir_in(&conf) {
            Some(link_dir) => conf.replace(&*link_dir.to_string_lossy(), "LINK_DIR"),
            None => conf,
        };
        let temporary_confs: Vec<PathBuf> = list_dir(self.node.temp.path())
            .into_iter()
            .filter(|p| p.to_string_lossy().contains("kctl-new"))
            .collect();
        NodeState {
            conf,
            loaded: self.node.loaded(PLUGIN),
            stored_releases: list_dir(&lua.join("store"))
                .iter()
                .flat_map(|p| list_dir(p))
                .collect(),
            link_dirs: list_dir(&lua.join("gen")).len(),
            leftovers: [
                list_dir(&lua.join("staging")),
                list_dir(&lua.join("trash")),
                temporary_confs,
            ]
            .concat(),
        }
    }

    /// The link directory that the Lua path in `conf` names.
    fn link_dir_in(&self, conf: &str) -> Option<PathBuf> {
        let link_dirs = self.dir.lua_dir().join("gen");
        let at = conf.find(&*link_dirs.to_string_lossy())?;
        let rest = &conf[at..];
        Some(rest[..rest.find("/?")?].into())
    }

    /// Checks what must hold at any moment: kong.conf is complete, and so is every release that
    /// is listed, running or stored.
    fn assert_invariants(&self) {
        let conf = self.node.read_conf();
        self.assert_conf_is_complete(&conf);

        // The path may be out of date while `plugins` does not list the plugin, but not while it
        // does.
        if self.lists_plugin(&conf) {
            let link_dir = self.link_dir_in(&conf).expect("a directive with a path");
            assert!(
                self.has_complete_release(&link_dir),
                "{} has no complete release",
                link_dir.display()
            );
        }

        let store = self.dir.lua_dir().join("store").join(PLUGIN);
        if let Some(version) = self.running_version() {
            let release = self.releases.iter().find(|r| r.version == version).unwrap();
            assert!(
                self.has_complete_release(&store.join(release.digest.hex())),
                "Kong runs {version} without its files"
            );
        }

        for release_dir in list_dir(&store) {
            let name = release_dir.file_name().unwrap().to_str().unwrap();
            let digest: Digest = name.parse().unwrap();
            assert_eq!(
                hash_plugin(&release_dir),
                Some(digest),
                "the store has an incomplete release"
            );
        }
    }

    /// Checks that kong.conf is always either the old or the new version (I11 in invariants.md).
    fn assert_conf_is_complete(&self, conf: &str) {
        assert!(
            self.lists_plugin(conf) || equals_without_lua_path(conf, &self.original_conf),
            "kong.conf is neither the old nor the new one:\n{conf}"
        );
        if let Some(link_dir) = self.link_dir_in(conf) {
            let link_dir = link_dir.display();
            let entry = format!("lua_package_path = {link_dir}/?.lua;{link_dir}/?/init.lua;");
            assert!(
                conf.lines().any(|line| line.starts_with(&entry)),
                "{entry} in\n{conf}"
            );
        }
    }

    /// Whether `conf` is the original kong.conf with the plugin added.
    fn lists_plugin(&self, conf: &str) -> bool {
        let directive = format!("plugins = bundled,{PLUGIN} ");
        let expected = self.original_conf.replace("plugins = bundled ", &directive);
        equals_without_lua_path(conf, &expected)
    }

    /// `None` if Kong does not run the plugin, or does not answer.
    fn running_version(&self) -> Option<String> {
        let (_, root) = self.node.get("/").ok()?;
        let version = &root["plugins"]["available_on_server"][PLUGIN]["version"];
        version.as_str().map(str::to_owned)
    }

    fn has_complete_release(&self, lua_root: &Path) -> bool {
        let digest = hash_plugin(lua_root);
        self.releases.iter().any(|r| Some(r.digest) == digest)
    }
}

fn equals_without_lua_path(conf: &str, expected: &str) -> bool {
    conf.lines()
        .filter(|line| !line.starts_with("lua_package_path"))
        .eq(expected.lines())
}

fn hash_plugin(lua_root: &Path) -> Option<Digest> {
    let plugin_dir = lua_root.join("kong/plugins").join(PLUGIN);
    let (digest, _) = hash_tree(&plugin_dir, &PluginName::parse(PLUGIN).unwrap()).ok()?;
    Some(digest)
}

/// The entries of a directory; none if it is missing.
fn list_dir(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    entries.flatten().map(|entry| entry.path()).collect()
}
