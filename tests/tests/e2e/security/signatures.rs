//! Groups and nodes that accept only signed plugins.

use std::fs;
use std::path::Path;

use kctl_protocol::signature::MAX_KEYS_OR_SIGNATURES;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::process::kill;
use kctl_tests::{exit_code, plugins};
use minisign::{KeyAlgorithm, KeyPair};

/// Makes a key pair, and returns the paths of its secret key and its public key.
fn generate_keys(cluster: &Cluster, name: &str) -> [String; 2] {
    let file = cluster.temp().join(name).display().to_string();
    cluster.kctl(&["plugin", "keygen", "--file", &file]).ok();
    [format!("{file}.key"), format!("{file}.pub")]
}

fn sign(cluster: &Cluster, plugin: &Path, key: &str) {
    cluster
        .kctl(&["plugin", "sign", plugin.to_str().unwrap(), "--key", key])
        .ok();
}

/// Members and agents of older releases cannot check them.
#[test]
fn keys_and_signatures_with_slh_dsa_are_refused() {
    let cluster = Cluster::start(1, 1);
    let plugin = plugins::working(cluster.temp(), "golden", "1.0.0");
    let path = plugin.to_str().unwrap();
    let keys = KeyPair::generate_unencrypted_keypair(KeyAlgorithm::SlhDsa).unwrap();

    let refused = cluster.kctl(&["group", "set", "--signed-by", &keys.pk.to_base64()]);
    assert_eq!(refused.code, exit_code::USAGE);
    assert!(refused.stderr.contains("Ed25519"), "{}", refused.stderr);

    let secret = format!("{path}.key");
    fs::write(&secret, keys.sk.to_box(None).unwrap().into_string()).unwrap();
    let refused = cluster.kctl(&["plugin", "sign", path, "--key", &secret]);
    assert!(refused.stderr.contains("Ed25519"), "{}", refused.stderr);
    refused.fails_with("SIGNING_FAILED");

    let signature = minisign::sign(None, &keys.sk, &b"any text"[..], None, None).unwrap();
    fs::write(format!("{path}.minisig"), signature.into_string()).unwrap();
    cluster.install(&plugin).fails_with("SIGNATURE_INVALID");
}

#[test]
fn a_group_accepts_only_plugins_that_its_keys_signed() {
    let cluster = Cluster::start(1, 1);
    let [secret, public] = generate_keys(&cluster, "ours");
    let [unknown_key, _] = generate_keys(&cluster, "theirs");
    let plugin = plugins::working(cluster.temp(), "golden", "1.0.0");
    cluster.install(&plugin).ok();
    let require_signatures = || cluster.kctl(&["group", "set", "--signed-by", &public]);

    // The group cannot require signatures while it runs an unsigned plugin.
    require_signatures().fails_with("SIGNATURE_MISSING");
    sign(&cluster, &plugin, &secret);
    cluster.install(&plugin).ok();
    require_signatures().ok();

    // Rejected: no signature, an unknown key, and the signature of another plugin.
    let other = plugins::working(cluster.temp(), "other", "1.0.0");
    let unsigned = cluster.install(&other);
    assert_eq!(unsigned.code, exit_code::DENIED);
    unsigned.fails_with("SIGNATURE_MISSING");
    let unreadable = format!("{}.minisig", other.display());
    fs::write(&unreadable, b"\xff").unwrap();
    cluster.install(&other).fails_with("SIGNING_FAILED");
    fs::remove_file(&unreadable).unwrap();
    sign(&cluster, &other, &unknown_key);
    cluster.install(&other).fails_with("SIGNATURE_KEY_UNKNOWN");
    let wrong_signature = format!("{}.minisig", plugin.display());
    let install_args = [
        "plugin",
        "install",
        other.to_str().unwrap(),
        "--all-nodes",
        "--signature",
    ];
    cluster
        .kctl(&[&install_args[..], &[&wrong_signature]].concat())
        .fails_with("SIGNATURE_INVALID");

    // The right signature is accepted, until the files change.
    sign(&cluster, &other, &secret);
    let path = other.to_str().unwrap();
    cluster
        .kctl(&["plugin", "install", path, "--all-nodes", "--dry-run"])
        .ok();
    cluster.install(&other).ok();
    fs::write(other.join("kong/plugins/other/more.lua"), "return {}\n").unwrap();
    cluster.install(&other).fails_with("SIGNATURE_INVALID");

    cluster.kctl(&["group", "set", "--no-signed-by"]).ok();
    cluster
        .install(&plugins::working(cluster.temp(), "third", "1.0.0"))
        .ok();
}

#[test]
fn an_agent_checks_signatures_whatever_the_control_plane_says() {
    let cluster = Cluster::start(1, 1);
    let [secret, public] = generate_keys(&cluster, "ours");
    let [unknown_key, _] = generate_keys(&cluster, "theirs");
    let node = cluster.nodes().remove(0);
    let config = agent_config(&node);
    let key = fs::read_to_string(&public).unwrap();
    let agent = fs::read_to_string(&config).unwrap();
    fs::write(
        &config,
        format!("signed_by = [{:?}]\n{agent}", key.lines().last().unwrap()),
    )
    .unwrap();

    // The supervisor restarts the agent with the new file.
    kill(&node.agent_pid);
    let plugin = plugins::working(cluster.temp(), "golden", "1.0.0");
    cluster.install(&plugin).fails_with("SIGNATURE_MISSING");
    sign(&cluster, &plugin, &unknown_key);
    cluster.install(&plugin).fails_with("SIGNATURE_KEY_UNKNOWN");
    sign(&cluster, &plugin, &secret);
    cluster.install(&plugin).ok();
}

#[test]
fn a_full_list_of_signatures_keeps_its_entries_and_admits_an_accepted_key() {
    let cluster = Cluster::start(1, 1);
    let plugin = plugins::working(cluster.temp(), "golden", "1.0.0");

    // Signs the plugin with a new key, and installs it again, which uploads the signature. Returns
    // the path of the public key.
    let install_with_new_key = |name: &str| {
        let [secret, public] = generate_keys(&cluster, name);
        sign(&cluster, &plugin, &secret);
        cluster.install(&plugin).ok();
        public
    };

    // Fill the release's list of signatures. Further ones do not displace these.
    let first_keys: Vec<String> = (0..MAX_KEYS_OR_SIGNATURES)
        .map(|n| install_with_new_key(&format!("first-{n}")))
        .collect();
    for n in 0..MAX_KEYS_OR_SIGNATURES {
        install_with_new_key(&format!("other-{n}"));
    }

    // A group can require a key only if its plugins have a signature by that key. So this shows
    // that the first signatures are still there.
    for public in &first_keys {
        cluster.kctl(&["group", "set", "--signed-by", public]).ok();
    }

    // A signature by a key that the group accepts still gets into the full list.
    let [secret, public] = generate_keys(&cluster, "next");
    cluster
        .kctl(&[
            "group",
            "set",
            "--signed-by",
            &first_keys[0],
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
    let minisign = |command_line: &str| {
        let mut minisign = std::process::Command::new("minisign");
        KctlOutput::from(
            minisign
                .args(command_line.split_whitespace())
                .current_dir(cluster.temp())
                .output()
                .unwrap(),
        )
        .ok()
    };
    let path = |name: &str| cluster.temp().join(name).display().to_string();

    // minisign generates one key pair, without a password, and kctl the other.
    minisign("-G -W -p theirs.pub -s theirs.key");
    generate_keys(&cluster, "ours");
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
        let plugin = plugins::working(cluster.temp(), name, "1.0.0");
        let report = cluster.json(&[
            "plugin",
            "sign",
            plugin.to_str().unwrap(),
            "--key",
            &path(&format!("{name}.key")),
        ]);

        // minisign verifies kctl's signature, and replaces it with its own, which kctl then
        // accepts.
        fs::write(
            path("statement"),
            format!("{name} {}\n", report["digest"].as_str().unwrap()),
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
