//! Members join and leave the control plane, and a cluster is restored from a backup, while Kong keeps running.

use std::path::Path;

use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::{Daemon, MemberFile};
use kctl_tests::plugins;
use kctl_tests::process::{kill, stop};
use kctl_tests::until;
use serde_json::Value;

fn member(cluster: &Cluster, id: u64) -> Option<Value> {
    let members = cluster.json(&["cluster", "members"]);
    members
        .as_array()
        .unwrap()
        .iter()
        .find(|m| m["id"] == id)
        .cloned()
}

#[test]
fn a_member_is_replaced_while_a_plugin_is_installed() {
    let cluster = Cluster::start_with(3, 2, &["--no-restart"]);
    let root = cluster.temp().to_owned();
    let first = plugins::good(&root, "first", "1.0.0");
    let second = plugins::good(&root, "second", "1.0.0");
    assert_eq!(cluster.install(&first).code, 0);
    let path = second.to_str().unwrap();
    let paused = [
        "--all-nodes",
        "--canary",
        "1",
        "--pause-after",
        "canary",
        "--detach",
    ];
    let operation = cluster
        .kctl(&[&["plugin", "install", path], &paused[..]].concat())
        .ok()
        .trim()
        .to_owned();
    cluster.waits_for(&operation, "CANARY_PAUSED");

    let MemberFile {
        path: config,
        grpc: url,
        ..
    } = cluster.waiting_member(4, "");
    let _fourth = Daemon::member(&config);
    let ran = until("the fourth member to join", || {
        let ran = cluster.kctl(&["cluster", "join", &url, "-m", "a new machine"]);
        // The member may not listen yet.
        (!ran.err.contains("MEMBER_UNREACHABLE")).then_some(ran)
    });
    assert_eq!(ran.code, 0, "{ran:?}");
    let held = std::fs::read_dir(root.join("data-4/artifacts"))
        .unwrap()
        .count();
    assert!(held >= 2, "it became a voter with only {held} artifacts");
    // A new leader knows this only after it has asked the members.
    let fourth = until("the leader to know the fourth member's artifacts", || {
        member(&cluster, 4).filter(|fourth| fourth["artifacts_missing"].is_u64())
    });
    assert_eq!(
        (
            fourth["role"].as_str(),
            fourth["artifacts_missing"].as_u64()
        ),
        (Some("voter"), Some(0)),
        "{fourth}"
    );

    if cluster.leader_id() == 4 {
        assert_eq!(cluster.kctl(&["cluster", "transfer-leader"]).code, 0);
    }
    let leader = cluster.leader();
    let id = leader["id"].to_string();
    let refused = cluster.kctl(&["cluster", "remove", &id]);
    assert_eq!(refused.code, 64, "{refused:?}");
    let ran = cluster.kctl(&["cluster", "remove", &id, "--yes"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_ne!(cluster.leader_id(), leader["id"]);
    cluster.promote(&operation);
    let view = cluster.wait_ended(&operation);
    assert_eq!(view["phase"], "Succeeded", "{view:#}");

    // The removed member's process ends and logs the next step. It cannot start again.
    until("the removed member to end", || {
        let pid = cluster
            .members()
            .into_iter()
            .find(|m| m["id"] == leader["id"])
            .unwrap()["pid"]
            .clone();
        (pid == 0).then_some(())
    });
    let log = std::fs::read_to_string(cluster.dir.join(format!("log/member-{id}.log"))).unwrap();
    assert!(log.contains("MEMBER_REMOVED"), "{log}");
    assert!(log.contains("a new id"), "{log}");
    let old = cluster.dir.join(format!("members/{id}/member.toml"));
    let mut again = Daemon::member(&old);
    assert_eq!(until("the member to end", || again.ended()), Some(1));
    assert!(again.said().contains("MEMBER_REMOVED"), "{}", again.said());

    // A member id cannot be reused, not even by a new member.
    let MemberFile {
        path: config,
        grpc: url,
        ..
    } = cluster.waiting_member(leader["id"].as_u64().unwrap(), "");
    let _impostor = Daemon::member(&config);
    let ran = until("the impostor to listen", || {
        let ran = cluster.kctl(&["cluster", "join", &url]);
        (!ran.err.contains("MEMBER_UNREACHABLE")).then_some(ran)
    });
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("MEMBER_ID_REUSED"), "{ran:?}");

    // Agents learn the new member's address, and work with any leader.
    for node in cluster.nodes() {
        let path = Path::new(node["agent_dir"].as_str().unwrap()).join("members");
        until("the agent to save the new member's address", || {
            let fourth = fourth["address"].as_str().unwrap();
            std::fs::read_to_string(&path)
                .ok()
                .filter(|t| t.contains(fourth))
        });
    }
    let ran = cluster.kctl(&["cluster", "transfer-leader", "4"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(cluster.json(&["cluster", "status"])["leader"], 4);
    let ran = cluster.remove("first");
    assert_eq!(ran.code, 0, "{ran:?}");

    let records = cluster.json(&["audit"]);
    let has = |verb: &str, id: &str| {
        records
            .as_array()
            .unwrap()
            .iter()
            .any(|r| r["verb"] == verb && r["member"] == id)
    };
    assert!(has("member.admit", "4"), "{records:#}");
    assert!(has("member.dismiss", &id), "{records:#}");

    // With one of three members down, removing another would lose the quorum.
    let other = member_beside(&cluster, &[4]);
    kill(
        &cluster
            .members()
            .into_iter()
            .find(|m| m["id"] == other)
            .unwrap()["pid"],
    );
    let third = member_beside(&cluster, &[4, other]);
    until("the dead member to be reported", || {
        (member(&cluster, other)?["state"] == "unreachable").then_some(())
    });
    let ran = cluster.kctl(&["cluster", "remove", &third.to_string(), "--yes"]);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("MEMBER_QUORUM"), "{ran:?}");
    let MemberFile { path: config, .. } =
        cluster.waiting_member(5, &format!("{:?}", fourth["address"].as_str().unwrap()));
    let _fifth = Daemon::member(&config);
    until(
        "the fifth member, which joins without a command, to vote",
        || (member(&cluster, 5)?["role"] == "voter").then_some(()),
    );
    let ran = cluster.kctl(&["cluster", "remove", &other.to_string(), "--yes"]);
    assert_eq!(ran.code, 0, "{ran:?}");
}

#[test]
fn a_founder_that_lost_its_data_ends_and_is_replaced() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    let lost = cluster.leader();
    let id = lost["id"].as_u64().unwrap();
    stop(&lost["pid"]);
    std::fs::remove_dir_all(lost["data_dir"].as_str().unwrap()).unwrap();

    let mut again = Daemon::member(&cluster.member_config(id));
    assert_eq!(until("the member to end", || again.ended()), Some(1));
    let said = again.said();
    assert!(said.contains("MEMBER_ID_REUSED"), "{said}");
    assert!(
        said.contains(&format!("kctl cluster remove {id}")),
        "{said}"
    );

    until("the others to remove it", || {
        (cluster
            .kctl(&["cluster", "remove", &id.to_string(), "--yes"])
            .code
            == 0)
            .then_some(())
    });
    let asks = member(&cluster, member_beside(&cluster, &[id])).unwrap()["address"].to_string();
    let _fourth = Daemon::member(&cluster.waiting_member(4, &asks).path);
    until("its replacement to vote", || {
        (member(&cluster, 4)?["role"] == "voter").then_some(())
    });
}

fn member_beside(cluster: &Cluster, known: &[u64]) -> u64 {
    let members = cluster.json(&["cluster", "members"]);
    let ids = members
        .as_array()
        .unwrap()
        .iter()
        .map(|m| m["id"].as_u64().unwrap());
    ids.into_iter().find(|id| !known.contains(id)).unwrap()
}

#[test]
fn restoring_an_older_backup_does_not_change_the_nodes() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let root = cluster.temp().to_owned();
    let good = |name: &str, version: &str| plugins::good(&root, name, version);
    assert_eq!(cluster.install(&good("kept", "1.0.0")).code, 0);
    assert_eq!(cluster.install(&good("moved", "1.0.0")).code, 0);
    let file = root.join("backup.tar");
    let path = file.to_str().unwrap();
    let ran = cluster.kctl(&["cluster", "backup", path]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(
        cluster.kctl(&["cluster", "backup", path]).code,
        6,
        "a backup must not overwrite another"
    );
    let told = cluster.json(&["cluster", "inspect", path]);
    assert_eq!(
        told["manifest"]["plugins"].as_array().unwrap().len(),
        2,
        "{told:#}"
    );

    assert_eq!(cluster.install(&good("later", "1.0.0")).code, 0);
    assert_eq!(cluster.install(&good("moved", "2.0.0")).code, 0);
    assert_eq!(cluster.remove("kept").code, 0);
    let nodes = cluster.nodes();
    let look = || {
        let names = ["kept", "moved", "later"];
        let files = |n: &Value| names.map(|name| cluster.files(n, name));
        nodes
            .iter()
            .map(|n| (cluster.footprint(n), files(n), cluster.hups(n)))
            .collect::<Vec<_>>()
    };
    let before = look();

    let old = cluster.members()[0].clone();
    kill(&old["pid"]);
    let config = root.join("restored.toml");
    let text = std::fs::read_to_string(cluster.dir.join("members/1/member.toml")).unwrap();
    let data = root.join("restored");
    std::fs::write(
        &config,
        text.replace(old["data_dir"].as_str().unwrap(), data.to_str().unwrap()),
    )
    .unwrap();
    let restore = [
        "cluster",
        "restore",
        path,
        "--config",
        config.to_str().unwrap(),
    ];
    let cut = root.join("cut.tar");
    std::fs::write(&cut, &std::fs::read(&file).unwrap()[..3_000]).unwrap();
    let ran = cluster.kctl(&[
        "cluster",
        "restore",
        cut.to_str().unwrap(),
        restore[3],
        restore[4],
    ]);
    assert!(ran.code == 1, "{ran:?}");
    assert!(ran.err.contains("BACKUP_DAMAGED"), "{ran:?}");
    assert!(!data.exists(), "{ran:?}");
    let done = cluster.json(&restore);
    assert!(
        done["epoch"].as_u64() > done["former_epoch"].as_u64(),
        "{done}"
    );
    let ran = cluster.kctl(&restore);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("RESTORE_NOT_EMPTY"), "{ran:?}");

    let _restored = Daemon::member(&config);
    let state = |id: &str| {
        let ran = cluster.kctl(&["node", "get", id, "-o", "json"]);
        serde_json::from_str::<Value>(&ran.out).ok()
    };
    for node in &nodes {
        let id = node["id"].as_str().unwrap();
        until("the node to be rejected", || {
            let view = state(id)?;
            let told = view["conditions"].to_string();
            (view["state"] == "Refused" && told.contains("EPOCH_CHANGED")).then_some(())
        });
        until("its agent to log the rejection", || {
            let log =
                std::fs::read_to_string(cluster.dir.join(format!("log/agent-{id}.log"))).ok()?;
            let told =
                log.contains("EPOCH_CHANGED") && log.contains(&format!("kctl node approve {id}"));
            told.then_some(())
        });
    }
    assert_eq!(look(), before);
    assert_eq!(cluster.kctl(&["node", "approve"]).code, 64);
    let ran = cluster.kctl(&[
        "node",
        "approve",
        "--all-nodes",
        "-m",
        "the machine was lost",
    ]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let plugin = |view: &Value, name: &str| {
        view["plugins"]
            .as_array()
            .unwrap()
            .iter()
            .find(|p| p["name"] == name)
            .cloned()
            .unwrap_or_default()
    };
    for node in &nodes {
        let view = until("the node to follow the restored cluster", || {
            let view = state(node["id"].as_str().unwrap())?;
            (view["state"] == "Live" && plugin(&view, "moved")["state"] == "held").then_some(view)
        });
        assert_eq!(
            plugin(&view, "kept")["code"],
            "HELD_AFTER_RESTORE",
            "{view:#}"
        );
        let found = view["found"].as_array().unwrap();
        assert!(
            found
                .iter()
                .any(|f| f["name"] == "later" && f["method"] == "store"),
            "{view:#}"
        );
    }
    assert_eq!(look(), before, "the nodes must not change");

    let records = cluster.json(&["audit"]);
    let verbs: Vec<_> = records
        .as_array()
        .unwrap()
        .iter()
        .map(|r| r["verb"].as_str().unwrap())
        .collect();
    assert!(verbs.contains(&"cluster.restore"), "{verbs:?}");
    assert!(verbs.contains(&"node.approve"), "{verbs:?}");
    assert_eq!(
        cluster.kctl(&["audit", "verify"]).code,
        0,
        "the chain must continue after the restore"
    );

    // Plugins that the restored cluster does not know are adopted. Where its state differs from the nodes, a person
    // decides.
    let ran = cluster.kctl(&["node", "adopt", "kong-1", "later"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let ran = cluster.install(&root.join("moved-2.0.0"));
    assert_eq!(ran.code, 0, "{ran:?}");
    // The nodes had everything already. They delete what they fetched of the older release, and no Kong reloads.
    until("the nodes to look as before", || {
        (look() == before).then_some(())
    });
    let ran = cluster.remove("kept");
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(
        cluster.loaded_on("later"),
        vec![Some("1.0.0".to_owned()); 2]
    );
    assert_eq!(
        cluster.loaded_on("moved"),
        vec![Some("2.0.0".to_owned()); 2]
    );
    assert_eq!(cluster.loaded_on("kept"), vec![None; 2]);
}
