//! Plugins that load: install, upgrade, verification and removal.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{KongState, StepWord};
use kctl_reconcile::gateway::{PluginListChanges as _, Runtime as _};
use kctl_tests::process::kill;
use kctl_tests::single_node::{Node, get, handler};
use kctl_tests::wait::{record_observation, until_async};
use serde_json::json;

use super::parse_preflight;
use crate::fixtures::adapter::{WithAdapter as _, enact, without};

#[tokio::test]
async fn a_plugin_is_installed_verified_and_removed_without_a_trace() {
    let node = Node::started("");
    let conf = node.read_conf();
    let kong = node.gateway();
    let no_plugin = without("hello");
    let wanted = node.write_plugin("hello", "1.0.0", "");
    assert_eq!(parse_preflight(&kong, &wanted).await, Ok(()));
    assert_eq!(node.read_conf(), conf);
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert_eq!(node.loaded("hello").as_deref(), Some("1.0.0"));
    assert_eq!(kong.prove_running(&wanted).await, Ok(()));

    // Repeating the change does nothing and sends no SIGHUP. Another agent on the same node sees
    // the same state.
    let workers = node.workers();
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    let kong = node.gateway();
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert_eq!(node.workers(), workers);

    let observation = kong.observe().await;
    assert_eq!(observation.facts.state, KongState::Running);
    assert_eq!(observation.conf_link_dir, wanted.link_dir);
    assert_eq!(observation.prepared_link_dir, wanted.link_dir);
    assert_eq!(
        observation.loaded.unwrap()["hello"].as_deref(),
        Some("1.0.0")
    );
    assert_eq!(observation.trouble, None);

    enact(&kong, &no_plugin, &wanted).await.unwrap();
    assert_eq!(node.loaded("hello"), None);
    assert_eq!(node.read_conf(), conf);
}

#[tokio::test]
async fn an_upgrade_is_verified_by_its_files_not_by_its_version() {
    let node = Node::started("plugins = bundled # mine\nlua_package_path = /nowhere/?.lua;;\n");
    let kong = node.gateway();
    let first = node.write_plugin("hello", "1.0.0", "");
    enact(&kong, &first, &without("hello")).await.unwrap();
    let workers = node.workers();
    let second = node.write_plugin("hello", "1.0.0", "local changed = true");
    assert_eq!(
        kong.prove_running(&second).await.unwrap_err().code,
        Code::NOT_CONFIGURED
    );
    enact(&kong, &second, &first).await.unwrap();
    assert_ne!(node.workers(), workers);

    // If the files differ from the digest, the verification fails, although the plugin runs.
    let handler_file = second
        .link_dir
        .clone()
        .unwrap()
        .join("kong/plugins/hello/handler.lua");
    std::fs::write(handler_file, handler("1.0.0", "-- tampered")).unwrap();
    assert_eq!(
        kong.prove_running(&second).await.unwrap_err().code,
        Code::FILES_CHANGED
    );
}

#[tokio::test]
async fn a_reload_loads_the_declarative_file_unless_that_loses_entities() {
    let node = Node::new("");
    let file = node.path("kong.yml");
    std::fs::write(
        &file,
        "_format_version: \"3.0\"\nservices:\n- name: s1\n  url: http://127.0.0.1:9\n",
    )
    .unwrap();
    node.write_conf(&format!(
        "{}declarative_config = {}\n",
        node.read_conf(),
        file.display()
    ));
    node.start();
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    let before = node.unmanaged_settings();
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert_eq!(node.unmanaged_settings(), before);

    // A reload would load the edited file and lose the service s1, so the change is refused.
    std::fs::write(
        &file,
        "_format_version: \"3.0\"\nservices:\n- name: s2\n  url: http://127.0.0.1:9\n",
    )
    .unwrap();
    let error = enact(&kong, &no_plugin, &wanted).await.unwrap_err();
    assert!(
        format!("{error:?}").contains("service s1 is only in Kong"),
        "{error:?}"
    );

    // A file that only adds a service is loaded.
    let both_services =
        std::fs::read_to_string(&file).unwrap() + "- name: s1\n  url: http://127.0.0.1:9\n";
    std::fs::write(&file, both_services).unwrap();
    enact(&kong, &no_plugin, &wanted).await.unwrap();
    assert_eq!(node.unmanaged_settings(), before);
    kctl_tests::until("the new file's service", || {
        (node.get("/services/s2").ok()?.0 == 200).then_some(())
    });
}

#[tokio::test]
async fn a_foreign_reload_does_not_confuse_the_verification() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");

    // Another process reloads Kong when the verification begins, and just before the agent's own
    // reload.
    let progress = |word: StepWord| {
        if matches!(word, StepWord::Reloading | StepWord::Proving) {
            node.signal("HUP");
        }
    };
    kong.enact(&wanted, &no_plugin, &Default::default(), &progress)
        .await
        .unwrap();
    assert_eq!(node.loaded("hello").as_deref(), Some("1.0.0"));

    // The second foreign reload may still be running.
    until_async("the proof", || async {
        record_observation(kong.prove_running(&wanted).await).ok()
    })
    .await;
}

#[tokio::test]
async fn a_configuration_that_was_prepared_but_not_reloaded_is_not_verified() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let first = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    enact(&kong, &first, &no_plugin).await.unwrap();

    // kong.conf was edited and prepared by hand, but Kong did not reload, so it still runs the old
    // configuration.
    let second = node.write_plugin("hello", "1.0.0", "local other = true");
    let [old, new] =
        [&first, &second].map(|wanted| wanted.link_dir.clone().unwrap().display().to_string());
    node.write_conf(&node.read_conf().replace(&old, &new));
    let conf = node.conf();
    let prefix = node.prefix();
    let output = node.kong(&[
        "prepare",
        "-c",
        conf.to_str().unwrap(),
        "-p",
        prefix.to_str().unwrap(),
    ]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        kong.prove_running(&first).await.unwrap_err().code,
        Code::NOT_CONFIGURED
    );
    assert!(kong.prove_running(&second).await.is_err());

    // Kill the workers. Their replacements start after `kong prepare`, but still run the old code.
    // The agent must not take their start time as evidence of a reload.
    let workers = node.workers();
    for pid in &workers {
        kill(&(*pid).into());
    }

    kctl_tests::until("new workers", || {
        let new_workers: Vec<i64> = node.get("/").ok()?.1["pids"]["workers"]
            .as_array()?
            .iter()
            .filter_map(|v| v.as_i64())
            .collect();
        (new_workers.len() == 2 && new_workers.iter().all(|pid| !workers.contains(pid)))
            .then_some(())
    });

    // A worker that was just started does not have its process title yet.
    let code = until_async("the titles of the workers", || async {
        let code = record_observation(kong.prove_running(&second).await)
            .unwrap_err()
            .code;
        (code != Code::WORKER_GENERATION_INCOMPLETE).then_some(code)
    })
    .await;
    assert_eq!(code, Code::RELOAD_NOT_TAKEN);
    enact(&kong, &second, &first).await.unwrap();
}

/// A link directory holds the plugins that one set of workers loads. The agent must report it as
/// in use while a worker from before the reload still serves a request.
#[tokio::test]
async fn the_link_dir_of_old_workers_stays_in_use() {
    let node = Node::started("");
    let kong = node.gateway();
    let first = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    enact(&kong, &first, &no_plugin).await.unwrap();

    // An upstream that answers only when the test allows it.
    let upstream = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = upstream.local_addr().unwrap().port();
    let (request_arrived, wait_for_request) = std::sync::mpsc::channel();
    let (allow_response, wait_for_permission) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(move || {
        use std::io::{Read as _, Write as _};
        let (mut stream, _) = upstream.accept().unwrap();
        let _request_length = stream.read(&mut [0; 4096]).unwrap();
        request_arrived.send(()).unwrap();
        wait_for_permission.recv().unwrap();
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nslow")
            .unwrap();
    });
    let text = format!(
        "_format_version: \"3.0\"\n\
         services:\n\
         - name: s\n  \
         url: http://127.0.0.1:{port}\n  \
         routes:\n  \
         - name: r\n    \
         paths: [\"/\"]\n"
    );
    let proxy = format!("http://127.0.0.1:{}/", node.ports[0]);
    let request = std::thread::spawn(move || {
        kctl_tests::until("an answer of the upstream", || {
            get(&proxy).ok().filter(|(code, _)| *code == 200)
        })
    });

    // Right after the reload workers can miss a new configuration, so send it until a request
    // arrives.
    kctl_tests::until("the request to reach the upstream", || {
        node.create("/config", json!({ "config": text }));
        wait_for_request
            .recv_timeout(std::time::Duration::from_secs(2))
            .ok()
    });

    // The open request keeps a worker with the first release alive during the upgrade.
    let second = node.write_plugin("hello", "2.0.0", "");
    enact(&kong, &second, &first).await.unwrap();
    let observation = kong.observe().await;
    assert!(observation.facts.old_workers >= 1);
    assert!(
        observation
            .old_link_dirs
            .contains(first.link_dir.as_ref().unwrap()),
        "{:?}",
        observation.old_link_dirs
    );

    // Without its saved state the agent must assume that every link directory is in use.
    std::fs::remove_file(node.path("state/kong.json")).unwrap();
    let observation = node.gateway().observe().await;
    assert!(
        observation
            .old_link_dirs
            .contains(first.link_dir.as_ref().unwrap()),
        "{:?}",
        observation.old_link_dirs
    );

    // Once the request ends, the old worker exits and the directory is free.
    allow_response.send(()).unwrap();
    assert_eq!(request.join().unwrap().0, 200);
    until_async("the old workers to end", || async {
        let observation = record_observation(kong.observe().await);
        let is_in_use = observation
            .old_link_dirs
            .contains(first.link_dir.as_ref().unwrap());
        (observation.facts.old_workers == 0 && !is_in_use).then_some(())
    })
    .await;
}

/// If the plugin did not count as loaded, the agent would repeat the change forever.
#[tokio::test]
async fn a_proven_plugin_is_seen_as_loaded_if_the_admin_listener_is_unusable() {
    let node = Node::new("");
    // `admin_listen` is the line before `status_listen`. Make it expect the PROXY protocol.
    node.write_conf(
        &node
            .read_conf()
            .replace("\nstatus_listen", " proxy_protocol\nstatus_listen"),
    );
    let output = node.kong(&["start", "-c", node.conf().to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");

    let status = format!("http://127.0.0.1:{}/status", node.ports[2]);
    kctl_tests::until("the Status API", || get(&status).ok());
    let kong = node.gateway();
    enact(
        &kong,
        &node.write_plugin("hello", "1.0.0", ""),
        &without("hello"),
    )
    .await
    .unwrap();

    let observation = kong.observe().await;
    assert_eq!(
        observation.trouble.map(|trouble| trouble.code),
        Some(Code::ADMIN_API_UNREACHABLE)
    );
    assert!(
        observation
            .loaded
            .is_some_and(|loaded| loaded.contains_key("hello"))
    );
}
