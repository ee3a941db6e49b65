//! Nodes whose listeners speak only TLS.

use std::fs;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kctl_tests::cluster::{Cluster, KctlOutput, proxy_header};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::kong_nodes::{
    remove_and_verify, restart_with_settings, str_field, use_on_route, wait_until_served,
};
use kctl_tests::process::kill;
use kctl_tests::{DevNode, plugins, until};

/// Restarts Kong with TLS on the listeners of `servers`, and with `extra_settings`.
fn enable_tls(node: &DevNode, servers: &[&str], extra_settings: &[(&str, &str)]) {
    let conf = fs::read_to_string(&node.conf).unwrap();
    let mut listeners = Vec::new();
    for (key, address) in conf.lines().filter_map(|line| line.split_once(" = ")) {
        if servers.contains(&key.trim_end_matches("_listen")) {
            // The Status API of older versions has no HTTP/2.
            let flags = if key == "status_listen" {
                "ssl"
            } else {
                "http2 ssl"
            };
            listeners.push((key, format!("{address} {flags}")));
        }
    }

    let lines: Vec<_> = listeners
        .iter()
        .map(|(key, value)| (*key, value.as_str()))
        .collect();
    restart_with_settings(node, &[&lines, extra_settings].concat());
}

/// Writes a new certificate for another host, and returns its path and that of its key.
fn write_certificate(cluster: &Cluster, name: &str) -> [String; 2] {
    let generated = rcgen::generate_simple_self_signed([format!("{name}.example")]).unwrap();
    [
        ("crt", generated.cert.pem()),
        ("key", generated.signing_key.serialize_pem()),
    ]
    .map(|(extension, pem)| {
        let path = cluster.temp().join(name).with_extension(extension);
        fs::write(&path, pem).unwrap();
        path.display().to_string()
    })
}

fn doctor(cluster: &Cluster, extra_args: &[&str]) -> KctlOutput {
    let node = cluster.node("kong-1");
    let args = [
        "doctor", "--local", "--conf", &node.conf, "--kong", &node.kong, "-o", "json",
    ];
    cluster.kctl(&[&args, extra_args].concat())
}

#[test]
fn plugins_are_managed_with_the_certificates_that_kong_generates() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();
    use_on_route(&cluster, "golden");
    enable_tls(&node, &["admin", "status"], &[]);

    cluster
        .install(&plugins::working(cluster.temp(), "second", "2.0.0"))
        .ok();
    cluster
        .kctl(&[
            "config",
            "set",
            "second",
            "header=x-second",
            "--route",
            "r",
            "-y",
        ])
        .ok();
    until("the configuration to act", || {
        proxy_header(&node, "/r", "x-second")
    });

    remove_and_verify(&cluster, "golden");
    cluster.undo_release("golden", &[]).ok();
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
}

#[test]
fn certificates_may_be_given_as_content_also_for_probes() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let [cert, key] = write_certificate(&cluster, "kong")
        .map(|path| BASE64_STANDARD.encode(fs::read(path).unwrap()));
    let settings = [
        ("admin_ssl_cert", cert.as_str()),
        ("admin_ssl_cert_key", &key),
        ("ssl_cert", &cert),
        ("ssl_cert_key", &key),
        ("nginx_admin_ssl_protocols", "TLSv1.2"),
    ];
    enable_tls(&cluster.node("kong-1"), &["admin", "proxy"], &settings);

    let plugin = plugins::working(cluster.temp(), "golden", "1.0.0");
    let install = [
        "plugin",
        "install",
        plugin.to_str().unwrap(),
        "--all-nodes",
        "--probe",
        "GET /none",
    ];

    // The probe gets through TLS: it fails on Kong's 404, and passes if it expects that status.
    let output = cluster.kctl(&install);
    assert_ne!(output.code, 0, "{output:?}");
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("404"),
        "{output:?}"
    );

    cluster
        .kctl(
            &[
                &install[..],
                &["--probe-status", "404", "--probe-host", "api.localhost"],
            ]
            .concat(),
        )
        .ok();
}

#[test]
fn a_replaced_certificate_is_trusted_only_by_the_agent_that_verified_it() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let [cert, key] = write_certificate(&cluster, "kong");
    enable_tls(
        &node,
        &["admin"],
        &[("admin_ssl_cert", &cert), ("admin_ssl_cert_key", &key)],
    );
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();

    // Replace the file while Kong still serves the old certificate. The doctor knows only the file.
    write_certificate(&cluster, "kong");
    let output = doctor(&cluster, &[]);
    assert_ne!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("ADMIN_API_UNTRUSTED"), "{output:?}");
    assert!(output.stdout.contains(&cert), "{output:?}");

    // The agent still trusts the old one. Its reload makes Kong load the new one.
    cluster.remove("golden").ok();
    doctor(&cluster, &[]).ok();
}

#[test]
fn an_api_that_verifies_clients_gets_the_configured_certificate() {
    for server in ["admin", "status"] {
        let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
        let node = cluster.node("kong-1");
        let [cert, key] = write_certificate(&cluster, "agent");
        let [_, other_key] = write_certificate(&cluster, "other");
        let [verify_setting, ca_setting] = ["verify_client", "client_certificate"]
            .map(|name| format!("nginx_{server}_ssl_{name}"));
        enable_tls(
            &node,
            &[server],
            &[(&verify_setting, "on"), (&ca_setting, &cert)],
        );

        // The doctor needs the certificate with its own key.
        let doctor_with_key = |key| {
            doctor(
                &cluster,
                &["--admin-cert-file", &cert, "--admin-key-file", key],
            )
        };
        for (output, expected_text) in [
            (doctor(&cluster, &[]), "requires a client certificate"),
            (doctor_with_key(&other_key), "is not the key of"),
        ] {
            assert!(
                output.stdout.contains(expected_text),
                "{server}: {output:?}"
            );
        }
        doctor_with_key(&key).ok();

        // Without the certificate, the agent could not prove a reload, so it starts none.
        let plugin = plugins::working(cluster.temp(), "golden", "1.0.0");
        let reloads = cluster.sighup_count(&node);
        cluster.install_with(&plugin, &["--detach"]).ok();
        until("the operation to name the setting", || {
            cluster
                .newest_operation()
                .to_string()
                .contains("kong.admin_cert_file")
                .then_some(())
        });
        assert_eq!(cluster.sighup_count(&node), reloads);

        // An agent that has the certificate can change the node.
        kill(&node.agent_pid);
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
        cluster.wait_until_ended(str_field(&cluster.newest_operation(), "id"));
        cluster.install(&plugin).ok();
        cluster.remove("golden").ok();
    }
}
