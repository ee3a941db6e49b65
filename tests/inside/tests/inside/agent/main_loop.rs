//! Runs the agent's complete loop on one node, without a control plane.
//!
//! The tests only give it specs. A spec lists the releases that the node should have on disk
//! (staged) and load (enabled). Each plugin in it has a grant, which identifies the request.

mod full_disk;

use std::fs;
use std::path::PathBuf;

use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::spec::{Grant, NodeSpec, PluginSpec, ReleaseRef};
use kctl_reconcile::reconcile::AgentPolicy;
use kctl_tests::plugins;
use kctl_tests::single_node::Node;

use crate::fixtures::agent::{self, AgentDir, CONVERGED, GAVE_UP};

/// A running Kong, and the spec that its next agent gets.
struct AgentFixture {
    node: Node,
    dir: AgentDir,
    spec: NodeSpec,
}

impl AgentFixture {
    fn new() -> Self {
        let node = Node::started("plugins = bundled\n");
        let dir = AgentDir::create(&node);
        let spec = NodeSpec::empty(NodeId::parse("n1").unwrap(), 1, 0);
        Self { node, dir, spec }
    }

    /// Publishes version 1.0.0 of a working plugin.
    fn publish_good(&self, name: &str) -> ReleaseRef {
        self.dir
            .publish(&plugins::working(&self.dir.path("sources"), name, "1.0.0"))
    }

    /// Adds the release to the spec, as staged and enabled.
    fn request(&mut self, name: &str, release: &ReleaseRef) {
        self.spec.generation += 1;
        let grant = Grant {
            index: self.spec.generation,
            offset: 0,
        };
        let enabled = Some(release.clone());
        let staged = [release.clone()].into();
        let plugin = PluginSpec {
            grant,
            enabled,
            staged,
            ..PluginSpec::default()
        };
        self.spec
            .plugins
            .insert(PluginName::parse(name).unwrap(), plugin);
    }

    /// Runs an agent until the node matches the spec or a plugin fails. Returns its exit code.
    async fn run_agent(&self, policy: AgentPolicy) -> i32 {
        self.dir.write_spec(&self.spec);
        agent::run(&self.dir, policy).await
    }

    /// Runs an agent until the node matches the spec.
    async fn converge(&self) {
        assert_eq!(self.run_agent(AgentPolicy::default()).await, CONVERGED);
    }

    fn handler_file(&self, name: &str, release: &ReleaseRef) -> PathBuf {
        let slot = self
            .dir
            .lua_dir()
            .join("store")
            .join(name)
            .join(release.digest.hex());
        slot.join("kong/plugins").join(name).join("handler.lua")
    }
}

#[tokio::test]
async fn plugins_that_wait_for_a_reload_share_one() {
    let mut fixture = AgentFixture::new();
    for name in ["alpha", "beta", "gamma"] {
        let release = fixture.publish_good(name);
        fixture.request(name, &release);
    }
    fixture.converge().await;
    assert_eq!(fixture.node.reload_count(), 1);
    for name in ["alpha", "beta", "gamma"] {
        assert!(fixture.node.loaded(name).is_some(), "{name}");
    }
}

#[tokio::test]
async fn a_failed_shared_reload_blames_the_right_plugin() {
    let mut fixture = AgentFixture::new();
    let ready = fixture.node.ready();
    let good = fixture.publish_good("alpha");
    let bad = fixture.dir.publish(&plugins::broken_init_worker(
        &fixture.dir.path("sources"),
        "beta",
        "1.0.0",
    ));
    fixture.request("alpha", &good);
    fixture.request("beta", &bad);
    assert_eq!(fixture.run_agent(AgentPolicy::default()).await, GAVE_UP);
    assert_eq!(fixture.node.loaded("beta"), None);

    // The working plugin was not blamed, so it loads without a new grant.
    fixture
        .spec
        .plugins
        .remove(&PluginName::parse("beta").unwrap());
    fixture.spec.generation += 1;
    fixture.converge().await;
    assert_eq!(fixture.node.loaded("alpha").as_deref(), Some("1.0.0"));
    assert_eq!(fixture.node.ready(), ready);
}

#[tokio::test]
async fn drift_is_repaired_without_needless_reloads() {
    let mut fixture = AgentFixture::new();
    let release = fixture.publish_good("alpha");
    fixture.request("alpha", &release);
    fixture.converge().await;
    let conf = fixture.node.read_conf();
    let reloads = fixture.node.reload_count();

    // `plugins` was edited, but Kong still runs the right plugins: no reload.
    fixture.node.write_conf(&conf.replace(",alpha", ""));
    fixture.converge().await;
    assert_eq!(fixture.node.read_conf(), conf);
    assert_eq!(fixture.node.reload_count(), reloads);

    // Files were changed, and Kong may have loaded them meanwhile: one reload.
    let handler_file = fixture.handler_file("alpha", &release);
    let text = fs::read_to_string(&handler_file).unwrap();
    fs::write(&handler_file, text.replace("1.0.0", "6.6.6")).unwrap();
    fixture.converge().await;
    assert_eq!(
        fs::read_to_string(fixture.handler_file("alpha", &release)).unwrap(),
        text
    );
    assert_eq!(fixture.node.reload_count(), reloads + 1);
    assert_eq!(fixture.node.loaded("alpha").as_deref(), Some("1.0.0"));
}

#[tokio::test]
async fn drift_is_only_reported_if_healing_is_off() {
    let mut fixture = AgentFixture::new();
    let release = fixture.publish_good("alpha");
    fixture.request("alpha", &release);
    fixture.converge().await;
    let edited_conf = fixture.node.read_conf().replace(",alpha", "");
    fixture.node.write_conf(&edited_conf);
    let handler_file = fixture.handler_file("alpha", &release);
    fs::write(&handler_file, "return {}").unwrap();
    let reloads = fixture.node.reload_count();
    let no_healing = AgentPolicy {
        heal: false,
        ..AgentPolicy::default()
    };
    assert_eq!(fixture.run_agent(no_healing).await, CONVERGED);
    assert_eq!(fixture.node.read_conf(), edited_conf);
    assert_eq!(fs::read_to_string(&handler_file).unwrap(), "return {}");
    assert_eq!(fixture.node.reload_count(), reloads);

    let conditions: Vec<String> =
        serde_json::from_slice(&fs::read(fixture.dir.path("conditions.json")).unwrap()).unwrap();
    assert!(
        conditions.contains(&"DRIFT_CONF".to_owned()),
        "{conditions:?}"
    );
    assert!(
        conditions.contains(&"DRIFT_FILES".to_owned()),
        "{conditions:?}"
    );
}

#[tokio::test]
async fn the_status_stays_complete_during_a_reload() {
    let mut fixture = AgentFixture::new();
    let release = fixture.publish_good("alpha");
    fixture.request("alpha", &release);
    fixture.dir.write_spec(&fixture.spec);
    let exit_code = agent::run_watched(&fixture.dir, AgentPolicy::default(), |status| {
        if !status.plugins.is_empty() {
            assert!(status.configures, "{status:?}");
        }
        None
    });
    assert_eq!(exit_code.await, CONVERGED);
}
