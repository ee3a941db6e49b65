//! Nodes whose listeners speak only TLS.

use std::fs;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kctl_tests::cluster::{Cluster, KctlOutput, header};
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::agent_config;
use kctl_tests::process::kill;
use kctl_tests::shapes::{goes, reshape, text, until_served, use_on_route};
use kctl_tests::{plugins, until};
use serde_json::Value;

/// Restarts Kong with TLS on the listeners of `servers`, and with `more` settings.
fn encrypt(node: &Value, servers: &[&str], more: &[(&str, &str)]) {
    let conf = fs::read_to_string(text(node, "conf")).unwrap();
    let listeners = conf.lines().filter_map(|line| line.split_once(" = "));
    let listeners = listeners.filter(|(key, _)| servers.contains(&key.trim_end_matches("_listen")));
    // The Status API of older versions has no HTTP/2.
    let flags = |key| {
        if key == "status_listen" {
            "ssl"
        } else {
            "http2 ssl"
        }
    };
    let listeners: Vec<_> = listeners
        .map(|(key, address)| (key, format!("{address} {}", flags(key))))
        .collect();

    let lines: Vec<_> = listeners
        .iter()
        .map(|(key, value)| (*key, value.as_str()))
        .collect();
    reshape(node, &[&lines, more].concat());
}

/// Writes a new certificate for another host, and returns its path and that of its key.
fn certificate(cluster: &Cluster, name: &str) -> [String; 2] {
    let made = rcgen::generate_simple_self_signed([format!("{name}.example")]).unwrap();
    [
        ("crt", made.cert.pem()),
        ("key", made.signing_key.serialize_pem()),
    ]
    .map(|(extension, pem)| {
        let path = cluster.temp().join(name).with_extension(extension);
        fs::write(&path, pem).unwrap();
        path.display().to_string()
    })
}

fn doctor(cluster: &Cluster, more: &[&str]) -> KctlOutput {
    let node = cluster.node("kong-1");
    let args = [
        "doctor",
        "--local",
        "--conf",
        text(&node, "conf"),
        "--kong",
        text(&node, "kong"),
        "-o",
        "json",
    ];
    cluster.kctl(&[&args, more].concat())
}

#[track_caller]
fn succeeds(ran: KctlOutput) {
    assert_eq!(ran.code, 0, "{ran:?}");
}

#[test]
fn plugins_are_managed_with_the_certificates_that_kong_generates() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    succeeds(cluster.install(&plugins::good(cluster.temp(), "golden", "1.0.0")));
    use_on_route(&cluster, "golden");
    encrypt(&node, &["admin", "status"], &[]);

    succeeds(cluster.install(&plugins::good(cluster.temp(), "second", "2.0.0")));
    succeeds(cluster.kctl(&[
        "config",
        "set",
        "second",
        "header=x-second",
        "--route",
        "r",
        "-y",
    ]));
    until("the configuration to act", || {
        header(&node, "/r", "x-second")
    });

    goes(&cluster, "golden");
    succeeds(cluster.kctl(&["plugin", "undo", "golden", "--all-nodes", "--yes"]));
    until_served(&cluster.nodes(), Some("1.0.0"));
}

#[test]
fn certificates_may_be_given_as_content_also_for_probes() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let [cert, key] =
        certificate(&cluster, "kong").map(|path| BASE64_STANDARD.encode(fs::read(path).unwrap()));
    let settings = [
        ("admin_ssl_cert", cert.as_str()),
        ("admin_ssl_cert_key", &key),
        ("ssl_cert", &cert),
        ("ssl_cert_key", &key),
        ("nginx_admin_ssl_protocols", "TLSv1.2"),
    ];
    encrypt(&cluster.node("kong-1"), &["admin", "proxy"], &settings);

    let plugin = plugins::good(cluster.temp(), "golden", "1.0.0");
    let install = [
        "plugin",
        "install",
        plugin.to_str().unwrap(),
        "--all-nodes",
        "--probe",
        "GET /none",
    ];
    let ran = cluster.kctl(&install);
    assert!(ran.code != 0, "{ran:?}");
    assert!(format!("{}{}", ran.out, ran.err).contains("404"), "{ran:?}");
    succeeds(
        cluster.kctl(
            &[
                &install[..],
                &["--probe-status", "404", "--probe-host", "api.localhost"],
            ]
            .concat(),
        ),
    );
}

#[test]
fn a_replaced_certificate_is_trusted_only_by_the_agent_that_verified_it() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let [cert, key] = certificate(&cluster, "kong");
    encrypt(
        &node,
        &["admin"],
        &[("admin_ssl_cert", &cert), ("admin_ssl_cert_key", &key)],
    );
    succeeds(cluster.install(&plugins::good(cluster.temp(), "golden", "1.0.0")));

    certificate(&cluster, "kong");
    let ran = doctor(&cluster, &[]);
    assert!(ran.code != 0, "{ran:?}");
    assert!(ran.out.contains("ADMIN_API_UNTRUSTED"), "{ran:?}");
    assert!(ran.out.contains(&cert), "{ran:?}");

    succeeds(cluster.remove("golden"));
    succeeds(doctor(&cluster, &[]));
}

#[test]
fn an_api_that_verifies_clients_gets_the_configured_certificate() {
    for server in ["admin", "status"] {
        let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
        let node = cluster.node("kong-1");
        let [cert, key] = certificate(&cluster, "agent");
        let [_, other_key] = certificate(&cluster, "other");
        let [verify, trusted] = ["verify_client", "client_certificate"]
            .map(|name| format!("nginx_{server}_ssl_{name}"));
        encrypt(&node, &[server], &[(&verify, "on"), (&trusted, &cert)]);

        let with_key = |key| {
            doctor(
                &cluster,
                &["--admin-cert-file", &cert, "--admin-key-file", key],
            )
        };
        for (ran, said) in [
            (doctor(&cluster, &[]), "requires a client certificate"),
            (with_key(&other_key), "is not the key of"),
        ] {
            assert!(ran.out.contains(said), "{server}: {ran:?}");
        }
        succeeds(with_key(&key));

        // Without the certificate, the agent could not prove a reload, so it starts none.
        let plugin = plugins::good(cluster.temp(), "golden", "1.0.0");
        let reloads = cluster.hups(&node);
        succeeds(cluster.kctl(&[
            "plugin",
            "install",
            plugin.to_str().unwrap(),
            "--all-nodes",
            "--detach",
        ]));
        until("the operation to name the setting", || {
            cluster
                .newest_operation()
                .to_string()
                .contains("kong.admin_cert_file")
                .then_some(())
        });
        assert_eq!(cluster.hups(&node), reloads);

        kill(&node["agent_pid"]);
        let config = agent_config(&node);
        let keys = format!("[kong]\nadmin_cert_file = {cert:?}\nadmin_key_file = {key:?}\n");
        fs::write(
            &config,
            fs::read_to_string(&config)
                .unwrap()
                .replace("[kong]\n", &keys),
        )
        .unwrap();
        let _agent = Daemon::agent(&config);
        cluster.wait_ended(text(&cluster.newest_operation(), "id"));
        succeeds(cluster.install(&plugin));
        succeeds(cluster.remove("golden"));
    }
}
