//! Agents and edits that are interrupted at any point.

use kctl_node_agent::gateway::{Runtime as _, WantedPlugins};
use kctl_shared::codes::Code;

use crate::fixtures::node::{Node, enact, rolled_back, without};

#[tokio::test]
async fn a_rollback_removes_a_plugin_that_the_former_state_does_not_name() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let original = node.read_conf();
    let wanted = node.plugin(
        "hello",
        "1.0.0",
        "function H:init_worker() error('boom') end",
    );
    let before = WantedPlugins::default();
    // `before` does not name the plugin, but the agent remembers that it added it.
    assert_eq!(
        rolled_back(enact(&kong, &wanted, &before).await).code,
        Code::INIT_WORKER_FAILED
    );
    assert_eq!(node.read_conf(), original);
    assert_eq!(node.loaded("hello"), None);
}

#[tokio::test]
async fn a_killed_agent_finishes_the_change() {
    let node = Node::started("plugins = bundled\n");
    let original = node.read_conf();
    let wanted = node.plugin("hello", "1.0.0", "");
    let without = without("hello", None);
    for step in 0..24 {
        let (to, from) = if step % 2 == 0 {
            (&wanted, &without)
        } else {
            (&without, &wanted)
        };
        let limit = std::time::Duration::from_millis(20 * (step / 2));
        // A timeout drops the agent in the middle of its work, and kills its commands.
        let _given_up = tokio::time::timeout(limit, enact(&node.gateway(), to, from)).await;
        let kong = node.gateway();
        assert_eq!(enact(&kong, to, from).await, Ok(()), "step {step}");
        assert_eq!(node.loaded("hello").is_some(), step % 2 == 0);
        assert_eq!(kong.proven(to).await, Ok(()));
    }
    assert_eq!(node.read_conf(), original);
    assert_eq!(
        std::fs::read_dir(node.temp.path())
            .unwrap()
            .filter(|e| e
                .as_ref()
                .unwrap()
                .file_name()
                .to_string_lossy()
                .contains("kctl-new"))
            .count(),
        0
    );
}

#[tokio::test]
async fn an_interrupted_prepare_does_not_prevent_the_next_change() {
    let node = Node::started("plugins = bundled\nlog_level = warn\n");
    let kong = node.gateway();
    let wanted = node.plugin("hello", "1.0.0", "");
    let without = without("hello", None);
    enact(&kong, &wanted, &without).await.unwrap();
    std::fs::remove_file(node.prefix().join(".kong_env")).unwrap();
    let kong = node.gateway();
    enact(&kong, &without, &wanted).await.unwrap();
    assert_eq!(node.loaded("hello"), None);
    assert_eq!(kong.proven(&without).await, Ok(()));
}
