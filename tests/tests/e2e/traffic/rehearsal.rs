//! An upgrade is rehearsed on its own routes, without clients (I27, docs/rehearsal.md).

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use kctl_tests::cluster::{Cluster, KctlOutput, request};
use kctl_tests::go::{self, Mode};
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, plugins};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::reload_counts;

/// An auth plugin that also reports to a collector and writes a file.
const HANDLER: &str = r#"local Handler = { PRIORITY = 1000, VERSION = "RELEASE" }
function Handler:access(conf)
  -- EDIT
  if conf.key and kong.request.get_header("x-key") ~= conf.key then
    return kong.response.exit(401, { message = "no key" })
  end
  kong.service.request.set_header("x-user", "ann")
  kong.service.request.set_header("x-worker", ngx.worker.pid())
end
function Handler:log()
  ngx.timer.at(0, function() ngx.socket.tcp():connect("127.0.0.1", PORT) end)
  local file = assert(io.open("AUDIT", "a"))
  file:write("a request")
  file:close()
end
return Handler
"#;
const SCHEMA: &str = r#"return { name = "guard", fields = {
  { config = { type = "record", fields = { { key = { type = "string" } } } } },
} }"#;
const PROBE: [&str; 4] = ["--probe", "GET /pay", "--probe-header", "x-key: opensesame"];

/// Two idle nodes with `guard` 1.0.0 on the routes `pay`, `public` and `keyed`. The last one has
/// `key-auth` too.
struct Gateway {
    cluster: Cluster,
    /// Stands for the upstream and the collector.
    peer: TcpListener,
    audit_file: NamedTempFile,
}

impl Gateway {
    fn start() -> Self {
        let gateway = Self {
            cluster: Cluster::start(1, 2),
            peer: TcpListener::bind("127.0.0.1:0").unwrap(),
            audit_file: NamedTempFile::new().unwrap(),
        };
        fs::set_permissions(&gateway.audit_file, Permissions::from_mode(0o666)).unwrap();
        gateway.install("1.0.0", ("", ""), &[]).ok();

        let url = format!("http://{}", gateway.peer.local_addr().unwrap());
        gateway.create("/services", json!({"name": "s", "url": url}));
        for (name, key) in [
            ("pay", Some("opensesame")),
            ("public", None),
            ("keyed", Some("other")),
        ] {
            let route = json!({"name": name, "paths": [format!("/{name}")]});
            gateway.create("/services/s/routes", route);
            let plugin = json!({"name": "guard", "config": {"key": key}});
            gateway.create(&format!("/routes/{name}/plugins"), plugin);
        }
        gateway.create("/routes/keyed/plugins", json!({"name": "key-auth"}));
        gateway
    }

    fn create(&self, path: &str, body: Value) {
        let url = format!("{}{path}", self.cluster.nodes()[0].admin);
        let (status, response) = request(reqwest::Method::POST, &url, Some(body)).unwrap();
        assert_eq!(status, 201, "{response}");
    }

    /// Installs [`HANDLER`] with one text replaced by another.
    fn install(&self, version: &str, (from, to): (&str, &str), flags: &[&str]) -> KctlOutput {
        let handler = HANDLER
            .replace(from, to)
            .replace("RELEASE", version)
            .replace("PORT", &self.peer.local_addr().unwrap().port().to_string())
            .replace("AUDIT", self.audit_file.path().to_str().unwrap());
        let root = self.cluster.temp();
        let path = plugins::write(root, version, "guard", Some(&handler), Some(SCHEMA));
        let install = [
            "plugin",
            "install",
            path.to_str().unwrap(),
            "--all-nodes",
            "--no-lint",
        ];
        self.cluster.kctl(&[&install, flags].concat())
    }

    fn assert_nothing_left_the_rehearsal(&self) {
        self.peer.set_nonblocking(true).unwrap();
        assert_eq!(
            self.peer.accept().unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
        assert_eq!(fs::read_to_string(&self.audit_file).unwrap(), "");
    }
}

#[test]
fn a_release_that_opens_throws_or_denies_a_probe_reaches_no_node() {
    let gateway = Gateway::start();
    let reloads = reload_counts(&gateway.cluster);
    let opens = ("Handler:access", "Handler:acess");
    let throws = (
        "-- EDIT",
        "if kong.request.get_method() == 'POST' then error(conf.key) end",
    );
    let denies = ("x-key", "x-token");

    for (version, edit, expected) in [
        (
            "2.0.0",
            opens,
            "route pay, GET without credentials: 401 → 200",
        ),
        (
            "2.1.0",
            throws,
            "route pay, POST without credentials: 401 → 500, uncaught error in",
        ),
        ("2.2.0", denies, "route pay, probe GET /pay: 200 → 401"),
    ] {
        let output = gateway.install(version, edit, &PROBE);
        assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
        assert_contains(&output.stderr, "REHEARSAL_FAILED");
        assert_contains(&output.stderr, expected);
        assert!(!output.stderr.contains("opensesame"), "{output:?}");
    }
    assert_eq!(reload_counts(&gateway.cluster), reloads);

    let accepted = gateway.install("2.0.0", opens, &["--accept", "open"]).ok();
    assert_contains(&accepted, "Rehearsed 3 of 3 configurations");
    gateway.assert_nothing_left_the_rehearsal();
}

#[test]
fn a_dry_run_names_differences_and_gaps_and_changes_nothing() {
    let gateway = Gateway::start();
    let reloads = reload_counts(&gateway.cluster);
    let asks_provider = (
        "-- EDIT",
        "assert(ngx.socket.tcp():connect('127.0.0.1', PORT))",
    );

    // All have the same version, which a dry run does not use up.
    for (edit, expected) in [
        (("", ""), "Rehearsed 3 of 3 configurations: no differences"),
        (
            ("x-user", "x-name"),
            "the upstream no longer gets the header x-user",
        ),
        (
            ("1000", "2000"),
            "route keyed: guard now runs before key-auth",
        ),
        (
            asks_provider,
            "not rehearsed, because guard needs the network",
        ),
    ] {
        let output = gateway.install("2.0.0", edit, &["--dry-run", "--rehearse"]);
        assert_eq!(output.code, 0, "{output:?}");
        assert_contains(&(output.stderr + &output.stdout), expected);
    }
    assert_eq!(reload_counts(&gateway.cluster), reloads);
    gateway.assert_nothing_left_the_rehearsal();
}

#[test]
fn a_release_in_go_that_panics_reaches_no_node() {
    if !go::can_build() {
        return;
    }
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&go::build(cluster.temp(), "1.0.0", Mode::Good))
        .ok();
    go::guard_route(&cluster.nodes()[0], go::NAME);
    let reloads = reload_counts(&cluster);

    let panics = go::build(cluster.temp(), "2.0.0", Mode::Panic);
    let install = ["plugin", "install", panics.to_str().unwrap(), "--all-nodes"];
    let probe = ["--probe", "GET /r", "--probe-header", "x-key: secret"];
    cluster
        .kctl(&[install, probe].concat())
        .fails_with("route r, probe GET /r: 200 → a crash, panic: the plugin fails");
    assert_eq!(reload_counts(&cluster), reloads);
}
