//! In an upgrade, the agent either edits Kong's prepared files or runs `kong prepare`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use kctl_node_agent::gateway::WantedPlugins;
use kctl_node_agent::gateway::kong::{Kong, Limits};
use kctl_shared::codes::Code;
use kctl_tests::skip;

use super::scratch::wrapped;
use crate::fixtures::node::{Node, enact, refused, without};

/// A node that runs a plugin, with an adapter whose commands are recorded.
struct Installed {
    node: Node,
    kong: Kong,
    running: WantedPlugins,
    upgrades: usize,
}

impl Installed {
    async fn on(node: Node) -> Self {
        let record = node.path("commands");
        fs::write(&record, "").unwrap();
        std::os::unix::fs::chown(&record, node.user, None).unwrap();
        let bin = wrapped(&node, &format!("echo \"$*\" >>{}", record.display()));
        node.start();

        let kong = node.gateway_on(bin, Limits::default());
        let running = node.plugin("hello", "1.0.0", "");
        enact(&kong, &running, &without("hello", None))
            .await
            .unwrap();
        Self {
            node,
            kong,
            running,
            upgrades: 0,
        }
    }

    /// Upgrades the plugin, and returns whether `kong prepare` ran in the node's prefix.
    async fn upgrade_prepares(&mut self) -> bool {
        self.upgrades += 1;
        let record = self.node.path("commands");
        let version = format!("1.{}.0", self.upgrades);
        fs::write(&record, "").unwrap();
        let wanted = self.node.plugin("hello", &version, "");
        enact(&self.kong, &wanted, &self.running).await.unwrap();
        assert_eq!(self.node.loaded("hello"), Some(version));
        self.running = wanted;

        let prefix = format!("-p {}", self.node.prefix().display());
        fs::read_to_string(record)
            .unwrap()
            .lines()
            .any(|line| line.starts_with("prepare") && line.contains(&prefix))
    }

    /// The owner, mode and lines of each prepared file. Kong writes some lines in random order.
    fn prepared(&self) -> BTreeMap<String, (u32, u32, BTreeSet<String>)> {
        let names = fs::read_dir(self.node.prefix())
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap());
        let names = names.filter(|name| {
            name == ".kong_env" || name.ends_with(".conf") || name.ends_with(".part")
        });
        let read = |name: String| {
            let path = self.node.prefix().join(&name);
            let file = fs::metadata(&path).unwrap();
            let text = fs::read_to_string(&path).unwrap();
            (
                name,
                (
                    file.uid(),
                    file.mode(),
                    text.lines().map(str::to_owned).collect(),
                ),
            )
        };
        names.map(read).collect()
    }
}

#[tokio::test]
async fn an_upgrade_leaves_the_files_that_kong_would_have_prepared() {
    // `kong start` of version 3.4 sets this value anyway, and the agent keeps it.
    let mut node = Node::new("pg_timeout = 60000\n");
    if rustix::process::geteuid().is_root() {
        node = node.run_by(65534);
    } else {
        skip("only root can run Kong as another user");
    }
    let mut installed = Installed::on(node).await;

    // The link directories' names get longer, and one begins with another.
    for _ in 0..10 {
        assert!(!installed.upgrade_prepares().await);
    }

    let edited = installed.prepared();
    assert!(
        installed
            .node
            .kong(&["prepare", "-c", installed.node.conf().to_str().unwrap()])
            .status
            .success()
    );
    assert_eq!(edited, installed.prepared());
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
    let mut installed = Installed::on(node).await;

    for file in [hosts, installed.node.conf()] {
        assert!(!installed.upgrade_prepares().await);
        fs::write(&file, fs::read_to_string(&file).unwrap() + "# edited\n").unwrap();
        assert!(installed.upgrade_prepares().await, "{}", file.display());
    }
    assert!(!installed.upgrade_prepares().await);
}

#[tokio::test]
async fn files_that_nginx_rejects_are_not_loaded() {
    let node = Node::new("");
    // A file that is missing in the prefix raises no doubt by itself.
    let included = node.prefix().join("included.conf");
    fs::create_dir(node.prefix()).unwrap();
    fs::write(&included, "").unwrap();
    node.write_conf(&format!(
        "{}nginx_http_include = {}\n",
        node.read_conf(),
        included.display()
    ));
    let Installed {
        node,
        kong,
        running,
        ..
    } = Installed::on(node).await;
    let conf = node.read_conf();
    let workers = node.workers();

    fs::remove_file(included).unwrap();
    let failure = refused(enact(&kong, &node.plugin("hello", "2.0.0", ""), &running).await);

    assert_eq!(failure.code, Code::PREPARE_FAILED);
    assert!(failure.message.contains("included.conf"), "{failure}");
    assert_eq!((node.read_conf(), node.workers()), (conf, workers));
}
