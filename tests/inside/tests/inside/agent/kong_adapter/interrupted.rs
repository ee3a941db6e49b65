//! Agents and edits that are interrupted at any point.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure.

use kctl_protocol::codes::Code;
use kctl_reconcile::gateway::Runtime as _;
use kctl_reconcile::wanted::WantedPlugins;
use kctl_tests::single_node::Node;

use crate::fixtures::adapter::{WithAdapter as _, enact, expect_rolled_back, without};

#[tokio::test]
async fn a_rollback_removes_a_plugin_that_the_former_state_does_not_name() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let original = node.read_conf();
    let wanted = node.write_plugin(
        "hello",
        "1.0.0",
        "function H:init_worker() error('boom') end",
    );
    let before = WantedPlugins::default();

    // `before` does not name the plugin, but the agent remembers that it added it.
    let failure = expect_rolled_back(enact(&kong, &wanted, &before).await);
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED);
    assert_eq!(node.read_conf(), original);
    assert_eq!(node.loaded("hello"), None);
}

#[tokio::test]
async fn a_killed_agent_finishes_the_change() {
    let node = Node::started("plugins = bundled\n");
    let original = node.read_conf();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");

    // Install and remove in turns, and interrupt each pair 20 ms later than the one before.
    for step in 0..24 {
        let (to, from) = if step % 2 == 0 {
            (&wanted, &no_plugin)
        } else {
            (&no_plugin, &wanted)
        };
        let limit = std::time::Duration::from_millis(20 * (step / 2));

        // A timeout drops the agent in the middle of its work, and kills its commands.
        let _ = tokio::time::timeout(limit, enact(&node.gateway(), to, from)).await;
        let kong = node.gateway();
        assert_eq!(enact(&kong, to, from).await, Ok(()), "step {step}");
        assert_eq!(node.loaded("hello").is_some(), step % 2 == 0);
        assert_eq!(kong.prove_running(to).await, Ok(()));
    }
    assert_eq!(node.read_conf(), original);

    // No temporary copy of kong.conf is left.
    for entry in std::fs::read_dir(node.temp.path()).unwrap() {
        let name = entry.unwrap().file_name();
        assert!(!name.to_string_lossy().contains("kctl-new"), "{name:?}");
    }
}

#[tokio::test]
async fn an_interrupted_prepare_does_not_prevent_the_next_change() {
    let node = Node::started("plugins = bundled\nlog_level = warn\n");
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    enact(&kong, &wanted, &no_plugin).await.unwrap();

    // Simulate a `kong prepare` that ended before it wrote this file.
    std::fs::remove_file(node.prefix().join(".kong_env")).unwrap();
    let kong = node.gateway();
    enact(&kong, &no_plugin, &wanted).await.unwrap();
    assert_eq!(node.loaded("hello"), None);
    assert_eq!(kong.prove_running(&no_plugin).await, Ok(()));
}
