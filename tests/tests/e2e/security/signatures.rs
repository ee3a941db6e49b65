//! Groups and nodes that accept only signed plugins.

use std::fs;
use std::path::Path;

use kctl_shared::signature::MOST;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::newcomer::agent_config;
use kctl_tests::plugins;
use kctl_tests::process::kill;

/// Makes a key pair and returns the paths of its two files.
fn keys(cluster: &Cluster, name: &str) -> [String; 2] {
    let file = cluster.temp().join(name).display().to_string();
    let made = cluster.kctl(&["plugin", "keygen", "--file", &file]);
    assert_eq!(made.code, 0, "{made:?}");
    [format!("{file}.key"), format!("{file}.pub")]
}

fn sign(cluster: &Cluster, plugin: &Path, key: &str) {
    let signed = cluster.kctl(&["plugin", "sign", plugin.to_str().unwrap(), "--key", key]);
    assert_eq!(signed.code, 0, "{signed:?}");
}

fn refused(ran: &KctlOutput, code: &str) {
    assert!(ran.code != 0, "{code}: {ran:?}");
    assert!(ran.err.contains(code), "{code}: {ran:?}");
}

#[test]
fn a_group_accepts_only_plugins_that_its_keys_signed() {
    let cluster = Cluster::start(1, 1);
    let [secret, public] = keys(&cluster, "ours");
    let [stranger, _] = keys(&cluster, "theirs");
    let plugin = plugins::good(cluster.temp(), "golden", "1.0.0");
    assert_eq!(cluster.install(&plugin).code, 0);
    let ask = || cluster.kctl(&["group", "set", "--signed-by", &public]);
    // A plugin that the group already has must not become one that it may not have.
    refused(&ask(), "SIGNATURE_MISSING");
    sign(&cluster, &plugin, &secret);
    assert_eq!(cluster.install(&plugin).code, 0);
    let asked = ask();
    assert_eq!(asked.code, 0, "{asked:?}");

    let other = plugins::good(cluster.temp(), "other", "1.0.0");
    let unsigned = cluster.install(&other);
    refused(&unsigned, "SIGNATURE_MISSING");
    assert_eq!(unsigned.code, 4);
    sign(&cluster, &other, &stranger);
    refused(&cluster.install(&other), "SIGNATURE_KEY_UNKNOWN");
    let golden = format!("{}.minisig", plugin.display());
    let with = [
        "plugin",
        "install",
        other.to_str().unwrap(),
        "--all-nodes",
        "--signature",
    ];
    refused(
        &cluster.kctl(&[&with[..], &[&golden]].concat()),
        "SIGNATURE_INVALID",
    );
    sign(&cluster, &other, &secret);
    let path = other.to_str().unwrap();
    assert_eq!(
        cluster
            .kctl(&["plugin", "install", path, "--all-nodes", "--dry-run"])
            .code,
        0
    );
    assert_eq!(cluster.install(&other).code, 0);
    fs::write(other.join("kong/plugins/other/more.lua"), "return {}\n").unwrap();
    refused(&cluster.install(&other), "SIGNATURE_INVALID");

    assert_eq!(cluster.kctl(&["group", "set", "--no-signed-by"]).code, 0);
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), "third", "1.0.0"))
            .code,
        0
    );
}

#[test]
fn an_agent_checks_signatures_whatever_the_control_plane_says() {
    let cluster = Cluster::start(1, 1);
    let [secret, public] = keys(&cluster, "ours");
    let [stranger, _] = keys(&cluster, "theirs");
    let node = cluster.nodes().remove(0);
    let config = agent_config(&node);
    let key = fs::read_to_string(&public).unwrap();
    let agent = fs::read_to_string(&config).unwrap();
    fs::write(
        &config,
        format!("signed_by = [{:?}]\n{agent}", key.lines().last().unwrap()),
    )
    .unwrap();
    // It starts again with the new file.
    kill(&node["agent_pid"]);
    let plugin = plugins::good(cluster.temp(), "golden", "1.0.0");
    refused(&cluster.install(&plugin), "SIGNATURE_MISSING");
    sign(&cluster, &plugin, &stranger);
    refused(&cluster.install(&plugin), "SIGNATURE_KEY_UNKNOWN");
    sign(&cluster, &plugin, &secret);
    let installed = cluster.install(&plugin);
    assert_eq!(installed.code, 0, "{installed:?}");
}

#[test]
fn no_number_of_other_signatures_displaces_or_keeps_out_an_accepted_one() {
    let cluster = Cluster::start(1, 1);
    let plugin = plugins::good(cluster.temp(), "golden", "1.0.0");
    let upload = |name: &str| {
        let [secret, public] = keys(&cluster, name);
        sign(&cluster, &plugin, &secret);
        cluster.install(&plugin).ok();
        public
    };
    let first: Vec<String> = (0..MOST).map(|n| upload(&format!("first-{n}"))).collect();
    (0..MOST).for_each(|n| drop(upload(&format!("other-{n}"))));
    for public in &first {
        cluster.kctl(&["group", "set", "--signed-by", public]).ok();
    }

    let [secret, public] = keys(&cluster, "next");
    cluster
        .kctl(&[
            "group",
            "set",
            "--signed-by",
            &first[0],
            "--signed-by",
            &public,
        ])
        .ok();
    sign(&cluster, &plugin, &secret);
    cluster.install(&plugin).ok();
    cluster.kctl(&["group", "set", "--signed-by", &public]).ok();
}

#[test]
fn kctl_and_minisign_use_each_others_keys_and_signatures() {
    let cluster = Cluster::start(1, 1);
    let minisign = |words: &str| {
        let mut minisign = std::process::Command::new("minisign");
        KctlOutput::from(
            minisign
                .args(words.split_whitespace())
                .current_dir(cluster.temp())
                .output()
                .unwrap(),
        )
        .ok()
    };
    let path = |name: &str| cluster.temp().join(name).display().to_string();
    minisign("-G -W -p theirs.pub -s theirs.key");
    keys(&cluster, "ours");
    cluster
        .kctl(&[
            "group",
            "set",
            "--signed-by",
            &path("theirs.pub"),
            "--signed-by",
            &path("ours.pub"),
        ])
        .ok();

    for name in ["theirs", "ours"] {
        let plugin = plugins::good(cluster.temp(), name, "1.0.0");
        let signed = cluster.json(&[
            "plugin",
            "sign",
            plugin.to_str().unwrap(),
            "--key",
            &path(&format!("{name}.key")),
        ]);
        fs::write(
            path("statement"),
            format!("{name} {}\n", signed["digest"].as_str().unwrap()),
        )
        .unwrap();
        minisign(&format!(
            "-V -m statement -p {name}.pub -x {name}-1.0.0.minisig"
        ));
        minisign(&format!(
            "-S -m statement -s {name}.key -x {name}-1.0.0.minisig"
        ));
        cluster.install(&plugin).ok();
    }
}
