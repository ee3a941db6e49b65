//! How an upgrade updates the files that `kong prepare` generates in Kong's prefix.
//!
//! Each change puts a new link directory (`gen/N`, with the plugins to load) on Kong's Lua path.
//! If nothing else changes, the agent only edits that path in these files. Otherwise it runs
//! `kong prepare` again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use kctl_kong_adapter::{Kong, Limits};
use kctl_protocol::codes::Code;
use kctl_reconcile::wanted::WantedPlugins;
use kctl_tests::single_node::Node;
use kctl_tests::skip;

use super::scratch::write_kong_wrapper;
use crate::fixtures::adapter::{WithAdapter as _, enact, expect_refused, without};

const NOBODY: u32 = 65534;

#[derive(Debug, PartialEq)]
struct PreparedFile {
    owner: u32,
    mode: u32,
    /// A set, because Kong writes some lines in random order.
    lines: BTreeSet<String>,
}

#[derive(Debug, PartialEq)]
enum FilesUpdatedBy {
    /// The agent only replaced the link directory in the files.
    AgentEdit,
    KongPrepare,
}

/// A node that runs a plugin, with an adapter whose commands are recorded.
struct NodeWithPlugin {
    node: Node,
    kong: Kong,
    running: WantedPlugins,
    upgrades: usize,
}

impl NodeWithPlugin {
    async fn start(node: Node) -> Self {
        let command_log = node.path("commands");
        fs::write(&command_log, "").unwrap();
        std::os::unix::fs::chown(&command_log, node.user, None).unwrap();
        let bin = write_kong_wrapper(&node, &format!("echo \"$*\" >>{}", command_log.display()));
        node.start();

        let kong = node.gateway_on(bin, Limits::default());
        let running = node.write_plugin("hello", "1.0.0", "");
        enact(&kong, &running, &without("hello")).await.unwrap();
        Self {
            node,
            kong,
            running,
            upgrades: 0,
        }
    }

    /// Upgrades the plugin, and finds out from the recorded commands what updated the files.
    async fn upgrade(&mut self) -> FilesUpdatedBy {
        self.upgrades += 1;
        let command_log = self.node.path("commands");
        let version = format!("1.{}.0", self.upgrades);
        fs::write(&command_log, "").unwrap();
        let wanted = self.node.write_plugin("hello", &version, "");
        enact(&self.kong, &wanted, &self.running).await.unwrap();
        assert_eq!(self.node.loaded("hello"), Some(version));
        self.running = wanted;

        let prefix = format!("-p {}", self.node.prefix().display());
        let commands = fs::read_to_string(command_log).unwrap();
        let has_run_prepare = commands
            .lines()
            .any(|line| line.starts_with("prepare") && line.contains(&prefix));
        if has_run_prepare {
            FilesUpdatedBy::KongPrepare
        } else {
            FilesUpdatedBy::AgentEdit
        }
    }

    fn prepared_files(&self) -> BTreeMap<String, PreparedFile> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(self.node.prefix()).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            if name == ".kong_env" || name.ends_with(".conf") || name.ends_with(".part") {
                let path = self.node.prefix().join(&name);
                let metadata = fs::metadata(&path).unwrap();
                let text = fs::read_to_string(&path).unwrap();
                let file = PreparedFile {
                    owner: metadata.uid(),
                    mode: metadata.mode(),
                    lines: text.lines().map(str::to_owned).collect(),
                };
                files.insert(name, file);
            }
        }
        files
    }
}

#[tokio::test]
async fn an_upgrade_leaves_the_files_that_kong_would_have_prepared() {
    // `kong start` of version 3.4 sets this value anyway, and the agent keeps it.
    let mut node = Node::new("pg_timeout = 60000\n");
    if rustix::process::geteuid().is_root() {
        node = node.run_by(NOBODY);
    } else {
        skip("only root can run Kong as another user");
    }
    let mut fixture = NodeWithPlugin::start(node).await;

    // Ten upgrades reach `gen/10`, whose name is longer than `gen/9` and begins with `gen/1`.
    for _ in 0..10 {
        assert_eq!(fixture.upgrade().await, FilesUpdatedBy::AgentEdit);
    }

    // A real `kong prepare` must now change nothing.
    let edited_files = fixture.prepared_files();
    let output = fixture
        .node
        .kong(&["prepare", "-c", fixture.node.conf().to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(edited_files, fixture.prepared_files());
}

#[tokio::test]
async fn kong_prepares_once_after_a_change_of_kong_conf_or_of_a_file_that_it_names() {
    let node = Node::new("");
    let hosts = node.path("hosts");
    fs::write(&hosts, "127.0.0.1 localhost\n").unwrap();
    node.write_conf(&format!(
        "{}dns_hostsfile = {}\n",
        node.read_conf(),
        hosts.display()
    ));
    let mut fixture = NodeWithPlugin::start(node).await;

    for file in [hosts, fixture.node.conf()] {
        assert_eq!(fixture.upgrade().await, FilesUpdatedBy::AgentEdit);
        fs::write(&file, fs::read_to_string(&file).unwrap() + "# edited\n").unwrap();
        assert_eq!(
            fixture.upgrade().await,
            FilesUpdatedBy::KongPrepare,
            "{}",
            file.display()
        );
    }
    assert_eq!(fixture.upgrade().await, FilesUpdatedBy::AgentEdit);
}

#[tokio::test]
async fn files_that_nginx_rejects_are_not_loaded() {
    let node = Node::new("");
    // The file is in the prefix, so its absence alone does not make the agent run `kong prepare`.
    let included = node.prefix().join("included.conf");
    fs::create_dir(node.prefix()).unwrap();
    fs::write(&included, "").unwrap();
    node.write_conf(&format!(
        "{}nginx_http_include = {}\n",
        node.read_conf(),
        included.display()
    ));
    let NodeWithPlugin {
        node,
        kong,
        running,
        ..
    } = NodeWithPlugin::start(node).await;
    let conf = node.read_conf();
    let workers = node.workers();

    fs::remove_file(included).unwrap();
    let failure =
        expect_refused(enact(&kong, &node.write_plugin("hello", "2.0.0", ""), &running).await);

    assert_eq!(failure.code, Code::PREPARE_FAILED);
    assert!(failure.message.contains("included.conf"), "{failure}");
    assert_eq!(node.read_conf(), conf);
    assert_eq!(node.workers(), workers);
}
