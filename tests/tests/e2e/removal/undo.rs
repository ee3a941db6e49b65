//! Taking changes back: an aborted or undone removal restores the plugin and its entities (its
//! configurations in Kong), and an undo returns to a former version unless that is pinned.

use kctl_tests::cluster::{Cluster, KctlOutput, get, request};
use kctl_tests::{exit_code, plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

fn admin_url(cluster: &Cluster) -> String {
    cluster.nodes()[0].admin.clone()
}

/// Enables `plugin` globally, on a service and on a route, with various fields. Returns the
/// entities.
fn configure(cluster: &Cluster, plugin: &str) -> Vec<Value> {
    let send = |method, path: &str, body| {
        let (code, answer) =
            request(method, &format!("{}{path}", admin_url(cluster)), Some(body)).unwrap();
        assert!((200..300).contains(&code), "{path}: {code} {answer}");
    };
    send(
        Method::PUT,
        "/services/s",
        json!({"url": "http://127.0.0.1:9"}),
    );
    send(
        Method::PUT,
        "/services/s/routes/r",
        json!({"paths": ["/r"]}),
    );
    send(
        Method::POST,
        "/plugins",
        json!({"name": plugin, "config": {"header": "x-everywhere"}, "tags": ["a", "b"],
               "created_at": 1_600_000_000, "instance_name": "everywhere"}),
    );
    let fields = json!({"name": plugin, "config": {"header": "x-service"}, "enabled": false});
    send(Method::POST, "/services/s/plugins", fields);
    let fields = json!({"name": plugin, "protocols": ["https"]});
    send(Method::POST, "/routes/r/plugins", fields);
    entities(cluster, plugin)
}

/// All entities of `plugin` from Kong's Admin API, without the time of their last update.
fn entities(cluster: &Cluster, plugin: &str) -> Vec<Value> {
    let (_, list) = get(&format!("{}/plugins", admin_url(cluster))).unwrap();
    let mut entities: Vec<_> = list["data"].as_array().unwrap().clone();
    entities.retain(|e| e["name"] == plugin);
    for entity in &mut entities {
        entity.as_object_mut().unwrap().remove("updated_at");
    }
    entities.sort_by_key(|e| e["id"].as_str().unwrap().to_owned());
    entities
}

fn start_removal(cluster: &Cluster, plugin: &str, extra_args: &[&str]) -> String {
    let args = [
        "plugin",
        "remove",
        plugin,
        "--all-nodes",
        "--yes",
        "--detach",
    ];
    let output = cluster.kctl(&[&args, extra_args].concat());
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout.trim().to_owned()
}

fn abort(cluster: &Cluster, id: &str) -> KctlOutput {
    cluster.kctl(&["operation", "abort", id, "-m", "second thoughts"])
}

fn is_loaded_everywhere(cluster: &Cluster, plugin: &str, version: &str) -> bool {
    cluster
        .loaded_versions(plugin)
        .iter()
        .all(|v| v.as_deref() == Some(version))
}

/// Checks that a majority of the three members has saved the deleted entities, and that no member
/// has `secret` in clear text.
fn assert_entities_are_saved_encrypted(cluster: &Cluster, secret: &str) {
    let mut members_with_copy = 0;
    for member in cluster.members() {
        let dir = cluster
            .dir
            .join(format!("members/{}/data/artifacts", member["id"]));
        let mut sealed_files = 0;
        for entry in std::fs::read_dir(dir).unwrap().flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|end| end == "sealed") {
                sealed_files += 1;
            }
            let bytes = std::fs::read(&path).unwrap_or_default();
            assert!(
                !String::from_utf8_lossy(&bytes).contains(secret),
                "{path:?} has a configuration unencrypted"
            );
        }
        if sealed_files == 1 {
            members_with_copy += 1;
        }
    }
    assert!(
        members_with_copy >= 2,
        "only {members_with_copy} members have saved the entities"
    );
}

#[test]
fn aborting_a_removal_restores_the_plugin_and_its_entities() {
    let cluster = Cluster::start(3, 3);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    let before = configure(&cluster, "golden");
    assert_eq!(before.len(), 3);

    // At the pause, the entities are deleted and one node has dropped the plugin.
    let id = start_removal(&cluster, "golden", &["--pause-after", "canary"]);
    cluster.wait_for_reason(&id, "CANARY_PAUSED");
    assert_eq!(entities(&cluster, "golden"), Vec::<Value>::new());
    assert_eq!(
        cluster.loaded_versions("golden").iter().flatten().count(),
        2
    );
    assert_entities_are_saved_encrypted(&cluster, "x-everywhere");

    // A dry run changes nothing. The real abort restores everything, and cannot be repeated.
    let plan = cluster.json(&["operation", "abort", &id, "--dry-run"]);
    assert_eq!(plan["phase"], "RollingBack");
    assert_eq!(cluster.operation(&id)["phase"], "Paused");
    let output = abort(&cluster, &id);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        output
            .stderr
            .contains("3 of 3 configurations are there again"),
        "{output:?}"
    );

    let operation = cluster.operation(&id);
    assert_eq!(operation["phase"], "Compensated");
    assert_eq!(operation["error"]["code"], "ABORTED");
    assert_eq!(entities(&cluster, "golden"), before);
    assert!(is_loaded_everywhere(&cluster, "golden", "1.0.0"));
    let output = abort(&cluster, &id);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("OPERATION_ENDED"), "{output:?}");

    assert_abort_skips_entity_of_deleted_route(&cluster, &before);
    assert_purge_cannot_be_aborted(&cluster);
}

/// An entity whose route was deleted cannot be restored. kctl reports Kong's reason and restores
/// the others. `before` has the entities from before the removal.
fn assert_abort_skips_entity_of_deleted_route(cluster: &Cluster, before: &[Value]) {
    let id = start_removal(cluster, "golden", &["--pause-after", "canary"]);
    cluster.wait_for_reason(&id, "CANARY_PAUSED");
    let route_entity = before.iter().find(|e| !e["route"].is_null()).unwrap();
    let (code, _) = request(
        Method::DELETE,
        &format!("{}/routes/r", admin_url(cluster)),
        None,
    )
    .unwrap();
    assert_eq!(code, 204);

    let output = abort(cluster, &id);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        output
            .stderr
            .contains("does not reference an existing 'routes' entity"),
        "{output:?}"
    );

    let operation = cluster.operation(&id);
    let refusals = operation["refused"].as_array().unwrap();
    assert_eq!(refusals.len(), 1, "{operation:#}");
    assert_eq!(refusals[0]["id"], route_entity["id"]);
    assert_eq!(refusals[0]["code"], "ENTITY_REFUSED");
    let other_entities: Vec<_> = before
        .iter()
        .filter(|e| e["route"].is_null())
        .cloned()
        .collect();
    assert_eq!(entities(cluster, "golden"), other_entities);
}

/// Once files are being deleted, the removal cannot be aborted.
fn assert_purge_cannot_be_aborted(cluster: &Cluster) {
    let id = start_removal(cluster, "golden", &["--pause-after", "canary"]);
    cluster.wait_for_reason(&id, "CANARY_PAUSED");

    // Without its trash directory, one node cannot finish the purge.
    let trash = std::path::Path::new(&cluster.nodes()[2].lua_dir).join("trash");
    let moved_trash = trash.with_extension("aside");
    std::fs::rename(&trash, &moved_trash).unwrap();
    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    until("the deletion of files to begin", || {
        let steps = cluster.operation(&id)["steps"].as_array()?.clone();
        steps
            .iter()
            .any(|s| s["name"] == "purge" && s["phase"] == "Running")
            .then_some(())
    });
    let output = abort(cluster, &id);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(
        output.stderr.contains("PAST_POINT_OF_NO_RETURN"),
        "{output:?}"
    );

    std::fs::rename(&moved_trash, &trash).unwrap();
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Succeeded");
    assert_eq!(entities(cluster, "golden"), Vec::<Value>::new());
}

#[test]
fn undoing_a_removal_restores_the_plugin_and_its_entities() {
    let cluster = Cluster::start(3, 3);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    let before = configure(&cluster, "golden");
    let output = cluster.remove("golden");
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("undo: kctl undo 2"), "{output:?}");
    assert_eq!(entities(&cluster, "golden"), Vec::<Value>::new());

    // The history shows that the removal saved three entities.
    let removal = cluster.json(&["history", "2"]);
    assert_eq!(removal["steps"][0]["configs"].as_array().unwrap().len(), 3);

    // The last step of the undo re-creates them.
    let undo = cluster.json(&["undo", "2", "--dry-run"]);
    let steps = undo["plan"][0]["operations"][0]["steps"]
        .as_array()
        .unwrap();
    assert_eq!(steps.last().unwrap()["name"], "attach");

    // A repeated request undoes only once.
    let request_id = "0192f000-0000-7000-8000-000000000002";
    for _ in 0..2 {
        let output = cluster.kctl(&[
            "undo",
            "--plugin",
            "golden",
            "--yes",
            "-m",
            "missed",
            "--request-id",
            request_id,
        ]);
        assert_eq!(output.code, 0, "{output:?}");
        assert!(
            output.stdout.contains("+ 3 configurations of golden"),
            "{output:?}"
        );
    }
    assert!(is_loaded_everywhere(&cluster, "golden", "1.0.0"));
    assert_eq!(entities(&cluster, "golden"), before);

    let newest = &cluster.json(&["history", "--plugin", "golden"])[0];
    assert_eq!(newest["id"], 3);
    assert_eq!(newest["undoes"], 2);
    assert_eq!(newest["reason"], "missed");
}

#[test]
fn versions_can_be_undone_pinned_and_unpinned() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    let assert_conflict = |output: &KctlOutput, code: &str| {
        assert_eq!(output.code, exit_code::CONFLICT, "{code}: {output:?}");
        assert!(output.stderr.contains(code), "{code}: {output:?}");
    };
    let undo = |extra_args: &[&str]| {
        cluster.kctl(&[&["undo", "--plugin", "golden", "--yes"], extra_args].concat())
    };
    let first = plugins::working(root, "golden", "1.0.0");
    let second = plugins::working(root, "golden", "2.0.0");
    cluster.install(&first).ok();
    cluster.install(&second).ok();
    assert_conflict(&cluster.install(&first), "DOWNGRADE");

    // A pin blocks undos and upgrades.
    cluster.kctl(&["plugin", "pin", "golden", "--dry-run"]).ok();
    assert_eq!(cluster.json(&["plugin", "get", "golden"])["pinned"], "");
    cluster.kctl(&["plugin", "pin", "golden"]).ok();
    assert_eq!(
        cluster.json(&["plugin", "get", "golden"])["pinned"],
        "2.0.0"
    );

    let output = undo(&[]);
    assert_conflict(&output, "PLUGIN_PINNED");
    assert!(
        output.stderr.contains("kctl plugin unpin golden"),
        "{output:?}"
    );
    assert_conflict(
        &cluster.install(&plugins::working(root, "golden", "3.0.0")),
        "PLUGIN_PINNED",
    );
    assert!(is_loaded_everywhere(&cluster, "golden", "2.0.0"));
    cluster.kctl(&["plugin", "unpin", "golden"]).ok();

    undo(&[]).ok();
    assert!(is_loaded_everywhere(&cluster, "golden", "1.0.0"));
    // A second undo restores the version from before the first. `--to` names a change, which must
    // exist.
    undo(&[]).ok();
    assert!(is_loaded_everywhere(&cluster, "golden", "2.0.0"));

    undo(&["--to", "1"]).ok();
    assert!(is_loaded_everywhere(&cluster, "golden", "1.0.0"));
    let output = undo(&["--to", "9"]);
    assert_eq!(output.code, exit_code::NOT_FOUND, "{output:?}");
    assert!(output.stderr.contains("REVISION_NOT_FOUND"), "{output:?}");
    assert_conflict(
        &cluster.kctl(&["undo", "--plugin", "absent", "--yes"]),
        "NOTHING_TO_UNDO",
    );
}
