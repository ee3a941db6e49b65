//! Idle nodes with the plugin `guard`, whose releases are edits of one handler.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::create_entity;
use kctl_tests::plugins;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

const SCHEMA: &str = r#"return { name = "guard", fields = {
  { config = { type = "record", fields = {
    { key = { type = "string" } },
    { provider = { type = "string" } },
  } } },
} }"#;

/// A text of the handler, and its replacement.
pub type Edit<'a> = (&'a str, &'a str);

pub struct Gateway {
    pub cluster: Cluster,
    handler: &'static str,
    /// Stands for the upstream, and for every service that the plugin calls.
    peer: TcpListener,
    audit_file: NamedTempFile,
}

impl Gateway {
    /// Installs `handler` as 1.0.0. Its placeholders are `RELEASE` for the version, `PORT` for the
    /// peer's port, and `AUDIT` for a file.
    pub fn start(nodes: usize, handler: &'static str) -> Self {
        Self::install_on(Cluster::start(1, nodes), handler)
    }

    pub fn install_on(cluster: Cluster, handler: &'static str) -> Self {
        let gateway = Self {
            cluster,
            handler,
            peer: TcpListener::bind("127.0.0.1:0").unwrap(),
            audit_file: NamedTempFile::new().unwrap(),
        };
        fs::set_permissions(&gateway.audit_file, Permissions::from_mode(0o666)).unwrap();
        gateway.install("1.0.0", ("", ""), &[]).ok();

        let service = json!({"name": "s", "url": gateway.format_peer_url()});
        create_entity(&gateway.cluster, "/services", service);
        gateway
    }

    pub fn format_peer_url(&self) -> String {
        format!("http://{}", self.peer.local_addr().unwrap())
    }

    /// Adds the route `/NAME`, with this configuration of `guard`.
    pub fn add_route(&self, name: &str, config: Value) {
        let route = json!({"name": name, "paths": [format!("/{name}")]});
        create_entity(&self.cluster, "/services/s/routes", route);
        let plugin = json!({"name": "guard", "config": config});
        create_entity(&self.cluster, &format!("/routes/{name}/plugins"), plugin);
    }

    pub fn add_key_auth(&self, route: &str) {
        let path = format!("/routes/{route}/plugins");
        create_entity(&self.cluster, &path, json!({"name": "key-auth"}));
    }

    pub fn write_release(&self, version: &str, (from, to): Edit<'_>) -> PathBuf {
        assert!(self.handler.contains(from), "the handler lacks {from:?}");
        let handler = self
            .handler
            .replace(from, to)
            .replace("RELEASE", version)
            .replace("PORT", &self.peer.local_addr().unwrap().port().to_string())
            .replace("AUDIT", self.audit_file.path().to_str().unwrap());
        let root = self.cluster.temp();
        plugins::write(root, version, "guard", Some(&handler), Some(SCHEMA))
    }

    pub fn install(&self, version: &str, edit: Edit<'_>, flags: &[&str]) -> KctlOutput {
        let path = self.write_release(version, edit);
        self.cluster
            .install_with(&path, &[flags, &["--no-lint"]].concat())
    }

    /// All dry runs have the same version, which they do not use up.
    pub fn rehearse(&self, edit: Edit<'_>, flags: &[&str]) -> KctlOutput {
        self.install(
            "2.0.0",
            edit,
            &[flags, &["--dry-run", "--rehearse"]].concat(),
        )
    }

    pub fn assert_nothing_left_the_rehearsal(&self) {
        self.peer.set_nonblocking(true).unwrap();
        assert_eq!(
            self.peer.accept().unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
        assert_eq!(fs::read_to_string(&self.audit_file).unwrap(), "");
    }
}
