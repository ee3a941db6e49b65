//! The audit log: all members have the same chain of records, and `kctl audit verify` names a
//! record that was changed.

use kctl_tests::cluster::Cluster;
use kctl_tests::process::kill;
use kctl_tests::{exit_code, plugins, until};
use serde_json::Value;

/// The end of a member's hash chain.
#[derive(Clone, PartialEq)]
struct ChainHead {
    record_count: u64,
    hash: String,
}

fn read_chain_head(cluster: &Cluster, member: &Value) -> Option<ChainHead> {
    let url = member["http"].as_str().unwrap();
    let (_, answer) = cluster.page(&format!("{url}/api/v1/audit"))?;
    let head = ChainHead {
        record_count: answer["count"].as_u64()?,
        hash: answer["head"].as_str()?.to_owned(),
    };
    (head.record_count > 0).then_some(head)
}

/// The head of the chain, if all members answer with the same one.
fn common_chain_head(cluster: &Cluster, members: &[Value]) -> Option<ChainHead> {
    let head = read_chain_head(cluster, &members[0])?;
    for member in &members[1..] {
        if read_chain_head(cluster, member)? != head {
            return None;
        }
    }
    Some(head)
}

#[test]
fn every_change_has_one_record_and_tampering_is_detected() {
    let cluster = Cluster::start(3, 1);
    let root = cluster.temp();
    let source = plugins::working(root, "noted", "1.0.0");
    let path = source.to_str().unwrap();
    cluster
        .kctl(&["plugin", "install", path, "--all-nodes", "-m", "CHG-1042"])
        .ok();
    let operation = cluster.newest_operation()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    cluster.kctl(&["cluster", "transfer-leader"]).ok();

    let records = cluster.json(&["audit"]);
    let records = records.as_array().unwrap();
    let sequence_numbers: Vec<_> = records.iter().map(|r| r["seq"].as_u64().unwrap()).collect();
    assert_eq!(
        sequence_numbers,
        (1..=records.len() as u64).collect::<Vec<_>>(),
        "without gaps, oldest first"
    );

    // The install has exactly one record, with its user, reason and request id.
    let install: Vec<_> = records.iter().filter(|r| r["verb"] == "install").collect();
    let [install] = install.as_slice() else {
        panic!("{records:#?}")
    };
    assert!(
        install["who"]
            .as_str()
            .unwrap()
            .starts_with("first administrator ("),
        "{install}"
    );
    assert_eq!(install["reason"].as_str(), Some("CHG-1042"));
    assert_eq!(install["plugin"].as_str(), Some("noted"));
    assert!(
        !install["request_id"].as_str().unwrap().is_empty(),
        "{install}"
    );

    let actor_of = |verb: &str| {
        records
            .iter()
            .find(|r| r["verb"] == verb)
            .map(|r| r["who"].as_str().unwrap())
    };
    assert_eq!(actor_of("node.register"), Some("node/kong-1"));
    assert_eq!(actor_of("operation.finish"), Some("control-plane"));
    assert_eq!(actor_of("member.configure"), Some("control-plane"));

    // The log can be filtered by operation and by plugin.
    let operation_records = cluster.json(&["audit", "--operation", &operation]);
    assert!(
        operation_records
            .as_array()
            .unwrap()
            .iter()
            .all(|r| r["operation"] == operation.as_str())
    );
    assert_eq!(
        cluster.json(&["audit", "--operation", "1"]),
        operation_records
    );
    assert_eq!(
        cluster.json(&["audit", "--plugin", "other"]),
        serde_json::json!([])
    );

    assert_chain_survives_killing_all_members(&cluster);
    assert_tampered_export_is_rejected(&cluster, install);
}

/// The chain is the same on every member, also after all members were killed.
fn assert_chain_survives_killing_all_members(cluster: &Cluster) {
    let members = cluster.members();
    let before = until("all members to agree", || {
        common_chain_head(cluster, &members)
    });
    let output = cluster.kctl(&["audit", "verify"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains(&before.hash), "{output:?}");

    for member in &members {
        kill(&member["pid"]);
    }
    let after = until("all members to be back", || {
        common_chain_head(cluster, &members)
    });
    assert!(after.record_count >= before.record_count);
}

/// An export can be verified. Changing or deleting the record `install` breaks its chain.
fn assert_tampered_export_is_rejected(cluster: &Cluster, install: &Value) {
    let export = cluster.kctl(&["audit", "-o", "jsonl"]);
    let file = cluster.temp().join("audit.jsonl");
    let verify = |text: &str| {
        std::fs::write(&file, text).unwrap();
        cluster.kctl(&["audit", "verify", "--file", file.to_str().unwrap()])
    };
    verify(&export.stdout).ok();
    verify(&format!("\u{feff}{}", export.stdout)).ok();
    let output = verify(&export.stdout.replace("CHG-1042", "CHG-1043"));
    let record_name = format!("record {}", install["seq"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("AUDIT_BROKEN"), "{output:?}");
    assert!(output.stderr.contains(&record_name), "{output:?}");

    let other_lines: Vec<_> = export
        .stdout
        .lines()
        .filter(|l| !l.contains("CHG-1042"))
        .collect();
    let output = verify(&other_lines.join("\n"));
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("AUDIT_BROKEN"), "{output:?}");
    assert_eq!(verify("no records").code, exit_code::ERROR);
}
