//! Changes that must wait: the plugin still has entities (its configurations in Kong), or Kong or
//! its database is down.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{KongState, PreflightCheck, StepWord};
use kctl_reconcile::gateway::{
    Entities as _, PluginListChanges as _, Preflight, Runtime as _, Traffic as _,
};
use kctl_tests::single_node::Node;
use kctl_tests::wait::until_async;
use serde_json::json;

use super::{NO_CONFIGS, boot_preflight, parse_preflight};
use crate::fixtures::adapter::{
    WithAdapter as _, enact, expect_rolled_back, expect_waiting, without,
};

#[tokio::test]
async fn a_change_waits_for_a_kong_that_is_down_or_frozen() {
    let node = Node::started("");
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");

    // Kong's master is frozen.
    node.signal("STOP");
    kctl_tests::until("the master to stop", || {
        let master = procfs::process::Process::new(node.pid()?).ok()?;
        let is_frozen = master.stat().ok()?.state == 'T';
        is_frozen.then_some(())
    });
    assert_eq!(kong.observe().await.facts.state, KongState::Stopped);

    let failure = expect_waiting(enact(&kong, &wanted, &no_plugin).await);
    assert_eq!(failure.code, Code::KONG_STOPPED);

    // Kong is down.
    node.signal("CONT");
    node.stop();
    let conf = node.read_conf();
    assert_eq!(kong.observe().await.facts.state, KongState::Down);
    let failure = expect_waiting(enact(&kong, &wanted, &no_plugin).await);
    assert_eq!(failure.code, Code::KONG_DOWN);
    assert_eq!(node.read_conf(), conf);

    // A preflight still works, and the change succeeds once Kong is back.
    assert_eq!(parse_preflight(&kong, &wanted).await, Ok(()));
    node.start();
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert_eq!(node.loaded("hello").as_deref(), Some("1.0.0"));
}

#[tokio::test]
async fn a_plugin_in_use_is_not_dropped() {
    let node = Node::started("");
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    let body = json!({"config": "_format_version: \"3.0\"\nplugins:\n- name: hello\n"});
    node.create("/config", body);
    let id = kctl_tests::until("the entity", || {
        let (_, list) = node.get("/plugins").ok()?;
        list["data"][0]["id"].as_str().map(str::to_owned)
    });
    let entities = kong
        .scan(wanted.listed.keys().next().unwrap())
        .await
        .unwrap();
    assert_eq!(entities.len(), 1);
    assert_eq!(entities[0].id.as_str(), id);
    assert_eq!(entities[0].scope.as_str(), "global");

    let footprint = node.footprint();
    let failure = expect_waiting(enact(&kong, &no_plugin, &wanted).await);
    assert_eq!(failure.code, Code::IN_USE_NOT_ENABLED, "{failure}");
    assert!(failure.message.contains("hello"), "{failure}");
    assert_eq!(node.footprint(), footprint);
}

#[tokio::test]
async fn entities_are_found_and_deleted_by_id() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    enact(&kong, &wanted, &without("hello")).await.unwrap();

    // Configure the plugin globally and on a service, beside another plugin.
    node.create(
        "/services",
        json!({"name": "s", "url": "http://127.0.0.1:9"}),
    );
    let (code, service) = node.get("/services/s").unwrap();
    assert_eq!(code, 200);

    let target = format!("service={}", service["id"].as_str().unwrap());
    for path in ["/plugins", "/services/s/plugins"] {
        node.create(path, json!({"name": "hello"}));
    }
    node.create("/plugins", json!({"name": "cors"}));
    let name = wanted.listed.keys().next().unwrap();
    let entities = kong.scan(name).await.unwrap();
    let mut scopes: Vec<_> = entities
        .iter()
        .map(|entity| (entity.scope.as_str(), entity.target.as_str()))
        .collect();
    scopes.sort_unstable();
    assert_eq!(scopes, [("global", ""), ("service", target.as_str())]);
    assert!(
        entities
            .iter()
            .all(|entity| entity.body.contains("\"config\""))
    );
    assert_eq!(
        kong.observe().await.enabled_in_cluster.unwrap(),
        ["cors", "hello"].map(str::to_owned).into()
    );

    // Deleting twice succeeds. An id with `..` cannot delete another kind of entity.
    for entity in &entities {
        kong.delete_entity(&entity.id).await.unwrap();
        kong.delete_entity(&entity.id).await.unwrap();
    }
    assert_eq!(kong.scan(name).await, Ok(vec![]));
    assert_eq!(
        kong.delete_entity("../services/s").await.unwrap_err().code,
        Code::BAD_ENTITY_ID
    );
    enact(&kong, &without("hello"), &wanted).await.unwrap();
}

#[tokio::test]
async fn a_change_waits_for_an_unreachable_database() {
    let Some((node, database)) = Node::on_database() else {
        return;
    };
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    let footprint = node.footprint();
    assert_eq!(parse_preflight(&kong, &wanted).await, Ok(()));

    // The database is down before the change begins.
    database.disconnect();
    let failure = expect_waiting(enact(&kong, &wanted, &no_plugin).await);
    assert_eq!(failure.code, Code::DATABASE_UNREACHABLE);
    database.reconnect();
    assert_eq!(node.footprint(), footprint);

    // The database fails between the preparation and the reload.
    let progress = |word: StepWord| {
        if word == StepWord::Reloading {
            database.disconnect();
        }
    };
    let failure = expect_waiting(
        kong.enact(&wanted, &no_plugin, &Default::default(), &progress)
            .await,
    );
    assert_eq!(failure.code, Code::DATABASE_UNREACHABLE);

    database.reconnect();
    assert_eq!(node.footprint(), footprint);
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert_eq!(node.loaded("hello").as_deref(), Some("1.0.0"));
}

#[tokio::test]
async fn a_reload_outlasts_an_outage_and_only_a_bad_release_fails() {
    let Some((node, database)) = Node::on_database() else {
        return;
    };
    let kong = node.gateway();

    // The database fails when the verification begins, and returns once the agent has noticed.
    let enact_during_outage = async |wanted, before| {
        let outage_start = std::sync::Once::new();
        let progress = |word: StepWord| {
            if word == StepWord::Proving {
                outage_start.call_once(|| database.disconnect());
            }
        };
        let end_outage = async {
            let has_noticed = || outage_start.is_completed() && kong.database_outage().is_some();
            until_async("the agent to notice the outage", || async {
                has_noticed().then_some(())
            })
            .await;
            database.reconnect();
        };
        let intent = Default::default();
        let (result, ()) = tokio::join!(kong.enact(wanted, before, &intent, &progress), end_outage);
        result
    };

    let no_plugin = without("hello");
    let good = node.write_plugin("hello", "1.0.0", "");
    let broken = node.write_plugin(
        "hello",
        "1.1.0",
        "function H:init_worker() error('boom') end",
    );
    enact_during_outage(&good, &no_plugin).await.unwrap();
    let failure = expect_rolled_back(enact_during_outage(&broken, &good).await);
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED);
    assert_eq!(node.loaded("hello").as_deref(), Some("1.0.0"));
}

#[tokio::test]
async fn an_entity_created_just_before_the_reload_rolls_the_removal_back() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    let conf = node.read_conf();
    let create_entity_before_reload = |word: StepWord| {
        if word != StepWord::Reloading {
            return;
        }
        let (_, list) = node.get("/plugins").unwrap();
        if list["data"].as_array().unwrap().is_empty() {
            node.create("/plugins", json!({"name": "hello"}));
        }
    };
    let failure = expect_rolled_back(
        kong.enact(
            &no_plugin,
            &wanted,
            &Default::default(),
            &create_entity_before_reload,
        )
        .await,
    );
    assert_eq!(failure.code, Code::IN_USE_NOT_ENABLED, "{failure}");
    assert_eq!(node.read_conf(), conf);
    assert_eq!(node.ready().0, 200);
    assert_eq!(kong.prove_running(&wanted).await, Ok(()));

    // If the entity exists from the beginning, the agent changes nothing.
    let failure = expect_waiting(enact(&kong, &no_plugin, &wanted).await);
    assert_eq!(failure.code, Code::IN_USE_NOT_ENABLED);
    assert_eq!(node.ready().0, 200);
}

/// Its error does not mention the database.
const COUNTS_CONSUMERS: &str = "function H:init_worker() \
    H.count = kong.db.connector:query('SELECT count(*) AS n FROM consumers')[1].n end";

#[tokio::test]
async fn the_preflight_excuses_only_an_init_worker_that_needs_the_database() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };
    let kong = node.gateway();
    let good = node.write_plugin("hello", "1.0.0", COUNTS_CONSUMERS);
    let check = kong.preflight(&good, Preflight::Boot, NO_CONFIGS).await;
    assert_eq!(check, Ok(PreflightCheck::BootedWithoutDatabase));

    let broken = node.write_plugin(
        "hello",
        "1.1.0",
        "function H:init_worker() error('boom') end",
    );
    let failure = boot_preflight(&kong, &broken).await.unwrap_err();
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED);
}

#[tokio::test]
async fn an_init_worker_that_needs_a_database_fails_on_a_node_without_one() {
    let node = Node::started("");
    let wanted = node.write_plugin("hello", "1.0.0", COUNTS_CONSUMERS);
    let failure = boot_preflight(&node.gateway(), &wanted).await.unwrap_err();
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED);
}
