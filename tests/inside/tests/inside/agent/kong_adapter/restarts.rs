//! `apply = "restart"` on versions of Kong that could also reload: each change starts a new master
//! and sends no SIGHUP. The verification is the same.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use std::fs;
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::KongState;
use kctl_reconcile::gateway::{EnactError, PluginListChanges as _, Runtime as _};
use kctl_tests::single_node::{Node, is_alive};
use kctl_tests::wait::deadline;

use super::parse_preflight;
use super::versions::write_compatible_plugin;
use crate::fixtures::adapter::{
    WithAdapter as _, enact, expect_rolled_back, expect_waiting, without,
};

/// Installs and removes a plugin, and checks that each change restarts Kong without a reload.
async fn assert_changes_restart_kong(node: &Node) {
    let original = node.read_conf();
    let kong = node.restarting_gateway();
    let no_plugin = without("hello");
    let first_master = node.pid().unwrap();
    let wanted = write_compatible_plugin(node, "1.0.0", "");
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    let second_master = node.pid().unwrap();
    assert_ne!(second_master, first_master, "the master must be new");
    assert!(node.has_loaded("hello"));
    assert_eq!(kong.prove_running(&wanted).await, Ok(()));

    let observation = kong.observe().await;
    assert_eq!(observation.facts.state, KongState::Running);
    assert_eq!(observation.trouble, None);
    assert_eq!(observation.prepared_link_dir, wanted.link_dir);
    assert_eq!(observation.conf_link_dir, wanted.link_dir);
    assert!(
        observation
            .old_link_dirs
            .iter()
            .all(|link_dir| Some(link_dir) == wanted.link_dir.as_ref()),
        "{observation:?}"
    );
    assert!(
        observation
            .warnings
            .iter()
            .any(|warning| warning.code == Code::APPLIED_BY_RESTART),
        "{observation:?}"
    );

    // If nothing has to change, Kong does not restart, not even for a new agent.
    enact(&node.restarting_gateway(), &wanted, &no_plugin)
        .await
        .unwrap();
    assert_eq!(node.pid(), Some(second_master));

    enact(&kong, &no_plugin, &wanted).await.unwrap();
    assert!(!node.has_loaded("hello"));
    assert_ne!(node.pid(), Some(second_master));
    assert_eq!(kong.prove_running(&no_plugin).await, Ok(()));
    assert_eq!(node.read_conf(), original);
    assert_eq!(node.reload_count(), 0);
}

#[tokio::test]
async fn changes_restart_a_kong_without_a_database() {
    assert_changes_restart_kong(&Node::started("plugins = bundled\n")).await;
}

#[tokio::test]
async fn changes_restart_a_kong_with_a_database() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };
    assert_changes_restart_kong(&node).await;
}

#[tokio::test]
async fn changes_restart_older_versions_of_kong() {
    for version in ["0.11.2", "0.14.1", "1.5.1", "2.2.2", "2.8.5", "3.0.2"] {
        let Some(node) = Node::of_version(version) else {
            return;
        };
        assert_changes_restart_kong(&node).await;
    }
}

/// A failed start leaves no Kong running. After a successful start the verification can still fail.
/// Both are rolled back.
#[tokio::test]
async fn a_failed_change_is_rolled_back_by_another_restart() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.restarting_gateway();
    let original = node.read_conf();
    let no_plugin = without("hello");
    for (broken_code, expected_text) in [
        ("error('boom')", "boom"),
        ("function H:init_worker() error('boom') end", "boom"),
    ] {
        let first_master = node.pid().unwrap();
        let failure = expect_rolled_back(
            enact(
                &kong,
                &node.write_plugin("hello", "1.0.0", broken_code),
                &no_plugin,
            )
            .await,
        );
        assert!(
            failure.message.contains(expected_text),
            "{broken_code}: {failure}"
        );
        assert_ne!(node.pid(), Some(first_master), "{broken_code}");
        assert_eq!(node.loaded("hello"), None);
        assert_eq!(node.read_conf(), original, "{broken_code}");
        assert_eq!(
            kong.prove_running(&no_plugin).await,
            Ok(()),
            "{broken_code}"
        );
    }
    assert_eq!(node.reload_count(), 0);
}

/// Kong cannot start without a plugin that is still configured. The agent checks that first.
#[tokio::test]
async fn kong_is_not_stopped_for_a_configuration_that_cannot_start() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };
    let kong = node.restarting_gateway();
    let no_plugin = without("hello");
    let wanted = node.write_plugin("hello", "1.0.0", "");
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    node.create("/plugins", serde_json::json!({"name": "hello"}));
    let footprint = node.footprint();
    let failure = expect_waiting(enact(&kong, &no_plugin, &wanted).await);
    assert_eq!(failure.code, Code::IN_USE_NOT_ENABLED);
    assert_eq!(node.footprint(), footprint);
}

/// An agent that is killed between stopping and starting Kong starts it when it is back.
#[tokio::test]
async fn a_killed_agent_finishes_the_change() {
    let node = Node::started("plugins = bundled\n");
    let original = node.read_conf();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    let mut times_down = 0;

    // Install and remove in turns, and interrupt each pair 40 ms later than the one before.
    for step in 0..20 {
        let is_install = step % 2 == 0;
        let (to, from) = if is_install {
            (&wanted, &no_plugin)
        } else {
            (&no_plugin, &wanted)
        };
        let limit = Duration::from_millis(40 * (step / 2));

        // The timeout drops the change wherever it is, like a kill. A new adapter takes over.
        let _ = tokio::time::timeout(limit, enact(&node.restarting_gateway(), to, from)).await;
        let kong = node.restarting_gateway();

        // Retry like the agent's loop, because the old master can end during these steps.
        let mut failures = 0;
        while let Err(error) = enact(&kong, to, from).await {
            failures += 1;
            assert!(failures <= 10, "step {step}: {error:?}");
            if kong.observe().await.stopped_by_us {
                assert_eq!(kong.roll_back(from, &|_| {}).await, Ok(()), "step {step}");
                times_down += 1;
            }
        }
        assert_eq!(node.loaded("hello").is_some(), is_install);
        assert_eq!(kong.prove_running(to).await, Ok(()));
    }
    assert_eq!(node.read_conf(), original);
    assert_eq!(node.reload_count(), 0);
    println!("Kong was down {times_down} times");
}

/// Interrupts a restart exactly between stop and start.
#[tokio::test]
async fn an_interrupted_restart_is_finished() {
    let node = Node::started("plugins = bundled\n");
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");

    // This `kong` stops as usual, but never starts.
    let real_kong = node.bin.display().to_string();
    let stuck_kong = node.path("kong-stuck");
    let script = format!(
        "#!/bin/sh\n\
         case $1 in restart) {real_kong} stop -p {} >/dev/null; sleep 600;; \
         *) exec {real_kong} \"$@\";; esac\n",
        node.prefix().display()
    );
    fs::write(&stuck_kong, script).unwrap();
    fs::set_permissions(
        &stuck_kong,
        std::os::unix::fs::PermissionsExt::from_mode(0o755),
    )
    .unwrap();
    let kong = node.restarting_gateway_with(stuck_kong);

    // The master deletes its pid file before it exits.
    let master = node.pid().unwrap();
    let enact_until_master_exits = tokio::time::timeout(deadline(), async {
        tokio::select! {
            ended = enact(&kong, &wanted, &no_plugin) => panic!("{ended:?}"),
            () = async {
                while is_alive(master) {
                    tokio::time::sleep(Duration::from_millis(10)).await
                }
            } => {}
        }
    });
    enact_until_master_exits.await.unwrap();
    drop(kong);

    // The next agent knows that it stopped Kong itself, so it starts Kong again.
    let kong = node.restarting_gateway();
    let observation = kong.observe().await;
    assert_eq!(observation.facts.state, KongState::Down);
    assert!(observation.stopped_by_us);
    kong.roll_back(&no_plugin, &|_| {}).await.unwrap();
    assert!(node.is_up());
    assert!(!node.has_loaded("hello"));
    assert!(!kong.observe().await.stopped_by_us);
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert!(node.has_loaded("hello"));
    assert_eq!(node.reload_count(), 0);
}

/// In a container the end of the master ends the container, so the agent must not restart Kong.
#[tokio::test]
async fn a_kong_in_the_foreground_is_not_restarted() {
    let node = Node::new("plugins = bundled\nnginx_main_daemon = off\n");
    let mut master_process = node.start_in_foreground();
    kctl_tests::until("the Admin API", || node.get("/").ok());
    let kong = node.restarting_gateway();
    let no_plugin = without("hello");
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let footprint = node.footprint();
    let failure = parse_preflight(&kong, &wanted).await.unwrap_err();
    assert_eq!(failure.code, Code::RESTART_IN_FOREGROUND);
    assert_eq!(
        enact(&kong, &wanted, &no_plugin).await,
        Err(EnactError::Refused(failure))
    );
    assert_eq!(node.footprint(), footprint);

    // A reload works.
    enact(&node.gateway(), &wanted, &no_plugin).await.unwrap();
    assert!(node.has_loaded("hello"));
    node.stop();
    master_process.wait().unwrap();
}

/// The agent starts no Kong that it did not stop.
#[tokio::test]
async fn a_kong_that_is_down_is_not_started() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.restarting_gateway();
    let no_plugin = without("hello");
    let wanted = node.write_plugin("hello", "1.0.0", "");
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    let conf = node.read_conf();
    node.stop();
    let failure = expect_waiting(enact(&kong, &no_plugin, &wanted).await);
    assert_eq!(failure.code, Code::KONG_DOWN);
    assert_eq!(node.read_conf(), conf);
    assert!(!node.is_up());
    assert!(!kong.observe().await.stopped_by_us);
}
