//! `kctl plugin install`: every form of input, every kind of broken plugin, and killed processes
//! during an install.

use kctl_tests::cluster::{Cluster, get, request};
use kctl_tests::plugins::{self, BROKEN};
use kctl_tests::process::kill;
use kctl_tests::small_filesystem::SmallFilesystem;
use kctl_tests::{exit_code, until};
use serde_json::json;

/// Packs the files of `kong/plugins/NAME` in `dir` into a rock or a tar.gz, depending on the
/// extension of `destination`.
fn write_archive(dir: &std::path::Path, name: &str, destination: &std::path::Path) {
    let lua = dir.join("kong/plugins").join(name);
    let files = ["handler.lua", "schema.lua"].map(|f| (f, std::fs::read(lua.join(f)).unwrap()));
    let file = std::fs::File::create(destination).unwrap();
    if destination.extension().is_some_and(|e| e == "rock") {
        let mut zip = zip::ZipWriter::new(file);
        for (path, bytes) in &files {
            use std::io::Write as _;
            zip.start_file(
                format!("lua/kong/plugins/{name}/{path}"),
                zip::write::SimpleFileOptions::default(),
            )
            .unwrap();
            zip.write_all(bytes).unwrap();
        }
        zip.finish().unwrap();
    } else {
        let gz = flate2::write::GzEncoder::new(file, flate2::Compression::default());
        let mut tar = tar::Builder::new(gz);
        for (path, bytes) in &files {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o644);
            header.set_cksum();
            tar.append_data(
                &mut header,
                format!("{name}-1.0/kong/plugins/{name}/{path}"),
                bytes.as_slice(),
            )
            .unwrap();
        }
        tar.into_inner().unwrap().finish().unwrap();
    }
}

/// For each node, everything that a failed install must not change.
fn footprints(cluster: &Cluster) -> Vec<String> {
    cluster
        .nodes()
        .iter()
        .map(|node| cluster.footprint(node))
        .collect()
}

#[test]
fn directories_rocks_and_archives_can_be_installed() {
    let cluster = Cluster::start(3, 5);
    let root = cluster.temp();
    let rock = root.join("kong-plugin-by-rock-1.1.0-1.all.rock");
    write_archive(
        &plugins::working(root, "by-rock", "1.1.0"),
        "by-rock",
        &rock,
    );
    let tgz = root.join("by-archive.tar.gz");
    write_archive(
        &plugins::working(root, "by-archive", "1.2.0"),
        "by-archive",
        &tgz,
    );

    for (path, name, version) in [
        (plugins::working(root, "by_Dir", "1.0.0"), "by_Dir", "1.0.0"),
        (rock, "by-rock", "1.1.0"),
        (tgz, "by-archive", "1.2.0"),
    ] {
        cluster.install(&path).ok();
        assert_eq!(
            cluster.loaded_versions(name),
            vec![Some(version.to_owned()); 5]
        );
    }

    // `kctl status` agrees with what each Kong reports.
    let status = cluster.json(&["status"]);
    for node in cluster.nodes() {
        let id = node.id.as_str();
        let node_status = status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|n| n["id"] == id)
            .unwrap();
        for name in ["by_Dir", "by-rock", "by-archive"] {
            let plugin = node_status["plugins"]
                .as_array()
                .unwrap()
                .iter()
                .find(|p| p["name"] == name)
                .unwrap();
            assert_eq!(plugin["stage"], "Enabled");
            assert_eq!(
                plugin["version"].as_str().map(str::to_owned),
                cluster.loaded_version(&node, name)
            );
        }
    }

    // Another version of an installed plugin is an upgrade.
    cluster
        .install(&plugins::working(root, "by_Dir", "1.3.0"))
        .ok();
    assert_eq!(
        cluster.loaded_versions("by_Dir"),
        vec![Some("1.3.0".to_owned()); 5]
    );
    assert_eq!(cluster.newest_operation()["kind"], "upgrade");

    // The same version with other files is rejected.
    std::fs::write(
        root.join("by_Dir-1.3.0/kong/plugins/by_Dir/extra.lua"),
        "return 1",
    )
    .unwrap();
    let output = cluster.install(&root.join("by_Dir-1.3.0"));
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("VERSION_CONFLICT"), "{output:?}");
}

#[test]
fn a_plugin_that_kong_cannot_load_changes_nothing() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    // As a first install.
    let before = footprints(&cluster);
    for broken in BROKEN {
        let output = cluster.install_without_lint(&broken.write(root, "fresh"));
        assert_eq!(
            output.code,
            exit_code::OPERATION_FAILED,
            "{}: {output:?}",
            broken.kind
        );
        assert!(
            format!("{}{}", output.stdout, output.stderr).contains(broken.expected_error),
            "{}: {output:?}",
            broken.kind
        );

        for (node, before) in cluster.nodes().iter().zip(&before) {
            assert_eq!(&cluster.footprint(node), before, "{}", broken.kind);
            assert!(
                cluster.plugin_files(node, "fresh").is_empty(),
                "{}: {:?}",
                broken.kind,
                cluster.plugin_files(node, "fresh")
            );
        }
    }

    // As an upgrade of a working release.
    cluster
        .install(&plugins::working(root, "old", "1.0.0"))
        .ok();
    let before = footprints(&cluster);
    for broken in BROKEN {
        let output = cluster.install_without_lint(&broken.write(root, "old"));
        assert_eq!(
            output.code,
            exit_code::OPERATION_FAILED,
            "{}: {output:?}",
            broken.kind
        );
        for (node, before) in cluster.nodes().iter().zip(&before) {
            assert_eq!(&cluster.footprint(node), before, "{}", broken.kind);
            assert_eq!(
                cluster.plugin_files(node, "old").len(),
                2,
                "{}",
                broken.kind
            );
        }
    }
}

#[test]
fn a_failure_after_the_reload_rolls_the_upgrade_back() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "late", "1.0.0"))
        .ok();
    let output = cluster.install(&plugins::broken_init_worker(root, "late", "2.0.0"));
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("init_worker went wrong"),
        "{output:?}"
    );

    for node in cluster.nodes() {
        assert_eq!(
            cluster.loaded_version(&node, "late").as_deref(),
            Some("1.0.0")
        );
        let ready = format!("{}/status/ready", node.status);
        until("the node to be ready again", || {
            (get(&ready).ok()?.0 == 200).then_some(())
        });
    }
}

#[test]
fn an_install_survives_every_kill() {
    let cluster = Cluster::start(3, 3);
    let root = cluster.temp();
    for (round, victim) in ["leader", "agent", "all members"].iter().enumerate() {
        let name = format!("tough{round}");
        let path = plugins::working(root, &name, "1.0.0");
        let before: Vec<_> = cluster
            .nodes()
            .iter()
            .map(|n| cluster.sighup_count(n))
            .collect();
        let output = cluster.install_with(&path, &["--detach"]);
        assert_eq!(output.code, 0, "{output:?}");

        let id = output.stdout.trim().to_owned();
        match *victim {
            "leader" => kill(&cluster.leader()["pid"]),
            "agent" => kill(&cluster.nodes()[0].agent_pid),
            _ => cluster.members().iter().for_each(|m| kill(&m["pid"])),
        }
        let operation = cluster.wait_until_ended(&id);
        assert_eq!(operation["phase"], "Succeeded", "{victim}: {operation:#}");
        assert_eq!(
            cluster.loaded_versions(&name),
            vec![Some("1.0.0".to_owned()); 3],
            "{victim}"
        );

        // The install needs one reload; a kill can cause a second one.
        for (node, before) in cluster.nodes().iter().zip(&before) {
            let reloads = cluster.sighup_count(node) - before;
            assert!(
                (1..=2).contains(&reloads),
                "{victim}: {reloads} HUPs on {}",
                node.id
            );
        }
    }
}

#[test]
fn an_installed_plugin_can_be_used_on_a_route() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "marker", "1.0.0"))
        .ok();
    let admin = cluster.nodes()[0].admin.clone();
    let post = |path: &str, body| {
        let url = format!("{admin}{path}");
        let (status, _) = request(reqwest::Method::POST, &url, Some(body)).unwrap();
        status
    };
    let service = json!({"name": "s", "url": format!("{admin}/status")});
    assert_eq!(post("/services", service), 201);
    let route = json!({"name": "r", "paths": ["/r"]});
    assert_eq!(post("/services/s/routes", route), 201);

    assert_eq!(post("/routes/r/plugins", json!({"name": "marker"})), 201);
    assert_eq!(post("/routes/r/plugins", json!({"name": "absent"})), 400);
}

#[test]
fn an_install_waits_for_a_node_with_a_full_disk_and_names_it() {
    let cluster = Cluster::start(1, 2);
    let node = cluster.node("kong-2");
    let lua_dir = std::path::PathBuf::from(&node.lua_dir);
    let Some(disk) = SmallFilesystem::mount(&lua_dir, "size=16m") else {
        return;
    };

    // The mount hides the directories that the agent created when it started.
    for part in ["store", "luarocks", "path", "gen", "staging", "trash"] {
        std::fs::create_dir(lua_dir.join(part)).unwrap();
    }
    let ballast = disk.fill(2 << 20);
    let path = plugins::working(cluster.temp(), "probe", "1.0.0");
    let before = footprints(&cluster);

    // With a short deadline the install fails, and leaves nothing behind.
    let install = ["plugin", "install", path.to_str().unwrap(), "--all-nodes"];
    let output = cluster.kctl(&[&install[..], &["--node-deadline", "3s"]].concat());
    assert_ne!(output.code, 0, "{output:?}");
    let text = format!("{}{}", output.stdout, output.stderr);
    assert!(text.contains("kong-2"), "{text}");
    assert!(
        text.contains("bytes free, so nothing was changed; free some space"),
        "{text}"
    );
    assert_eq!(footprints(&cluster), before);

    for node in cluster.nodes() {
        assert_eq!(cluster.sighup_count(&node), 0);
        assert!(cluster.plugin_files(&node, "probe").is_empty());
    }

    // With a longer deadline the operation continues once there is room.
    cluster.kctl(&[&install[..], &["--detach"]].concat()).ok();
    let id = cluster.newest_operation()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    until("the operation to wait for room", || {
        let waits = cluster.operation(&id)["waiting_on"].as_array()?.clone();
        waits
            .iter()
            .any(|w| w["node"] == "kong-2" && w["reason"] == "DISK_FULL")
            .then_some(())
    });

    for node in &cluster.nodes() {
        assert_eq!(
            cluster.sighup_count(node),
            0,
            "no node may enable the plugin before all have its files"
        );
    }

    std::fs::remove_file(ballast).unwrap();
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Succeeded");
    assert_eq!(
        cluster.loaded_versions("probe"),
        vec![Some("1.0.0".to_owned()); 2]
    );
}
