//! `kctl dashboard`: a local proxy that adds the user's token to a browser's requests.
//!
//! It prints a one-time link, which logs one browser in. These tests play that browser in raw HTTP.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Stdio};

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::daemon::{Daemon, MemberFile};
use kctl_tests::process::{kill, signal};
use kctl_tests::until;
use kctl_tests::wait::deadline;

const FORM_HEADER: &str = "Content-Type: application/x-www-form-urlencoded\r\n";

struct Proxy {
    child: Child,
    host: String,
    /// The path of the one-time link.
    link: String,
    /// The browser's cookie, as `NAME=VALUE`, once it has logged in.
    cookie: Option<String>,
}

impl Proxy {
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        let (host, path) = line
            .trim()
            .strip_prefix("http://")
            .expect("a link")
            .split_once('/')
            .unwrap();
        Self {
            child,
            host: host.into(),
            link: format!("/{path}"),
            cookie: None,
        }
    }

    /// Opens the link and keeps its cookie. Returns the response.
    fn log_in(&mut self) -> String {
        let answer = self.get(&self.link);
        let cookie = answer
            .lines()
            .find_map(|line| line.strip_prefix("set-cookie: "))
            .expect(&answer);
        self.cookie = cookie.split(';').next().map(str::to_owned);
        answer
    }

    /// Sends a request such as `GET /` with the cookie. Each of `headers` ends with a line end.
    fn send(&self, request: &str, headers: &str, body: &str) -> TcpStream {
        let host = if headers.contains("Host:") {
            String::new()
        } else {
            format!("Host: {}\r\n", self.host)
        };
        let cookie = match &self.cookie {
            Some(cookie) => format!("Cookie: {cookie}\r\n"),
            None => String::new(),
        };
        let length = body.len();
        let mut stream = TcpStream::connect(&self.host).unwrap();
        stream.set_read_timeout(Some(deadline())).unwrap();
        let request = format!(
            "{request} HTTP/1.0\r\n{host}{cookie}{headers}Content-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }

    /// Like [`Self::send`], but returns the whole response.
    fn request(&self, request: &str, headers: &str, body: &str) -> String {
        let mut answer = String::new();
        self.send(request, headers, body)
            .read_to_string(&mut answer)
            .unwrap();
        answer
    }

    fn get(&self, path: &str) -> String {
        self.request(&format!("GET {path}"), "", "")
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[track_caller]
fn assert_response(answer: &str, status: &str, expected_text: &str) {
    assert_eq!(
        answer.split(' ').nth(1),
        Some(status),
        "{status} {expected_text}: {answer}"
    );
    assert!(
        answer.contains(expected_text),
        "{status} {expected_text}: {answer}"
    );
}

#[test]
fn the_link_logs_in_one_browser_and_only_its_own_requests_pass() {
    let cluster = Cluster::start(1, 1);
    let mut proxy = Proxy::start(&mut cluster.command(&["dashboard", "--no-open"]));

    // Without the complete link, the browser is not logged in.
    assert_response(&proxy.get("/"), "403", "not logged in");
    assert_response(
        &proxy.get(&proxy.link[..proxy.link.len() - 1]),
        "403",
        "incomplete",
    );

    // The link sets a cookie. The user's token never reaches the browser.
    let login = proxy.log_in();
    assert_response(&login, "303", "; HttpOnly; SameSite=");
    assert_response(&proxy.get(&proxy.link), "303", "location: /\r\n");
    let page = until("the page to show the node", || {
        Some(proxy.get("/")).filter(|p| p.contains("kong-1"))
    });
    assert_response(&page, "200", "content-security-policy");
    let token = fs::read_to_string(cluster.dir.join("admin-token")).unwrap();
    assert!(!page.contains(token.trim()));
    assert!(!login.contains(token.trim()));

    assert_foreign_requests_are_rejected(&proxy);

    // The link works for one browser only.
    proxy.cookie = None;
    assert_response(
        &proxy.get(&proxy.link),
        "403",
        "already logged in another browser",
    );

    // The command fails on a busy port, and with an invalid token.
    let port = proxy.host.rsplit(':').next().unwrap();
    cluster
        .kctl(&["dashboard", "--no-open", "--port", port])
        .fails_with("ADDRESS_IN_USE");
    let anonymous = cluster
        .command(&["dashboard", "--no-open"])
        .env("KCTL_TOKEN", "none")
        .output();
    let anonymous = KctlOutput::from(anonymous.unwrap());
    assert_ne!(anonymous.code, 0, "{anonymous:?}");
    assert!(anonymous.stdout.is_empty(), "{anonymous:?}");
}

/// The proxy rejects foreign host names (DNS rebinding), API writes and cross-site forms.
fn assert_foreign_requests_are_rejected(proxy: &Proxy) {
    assert_response(
        &proxy.request("GET /", "Host: localhost:1\r\n", ""),
        "200",
        "kong-1",
    );
    assert_response(
        &proxy.request("GET /", "Host: rebound.example\r\n", ""),
        "403",
        "HOST_NOT_ALLOWED",
    );

    for request in ["POST /api/v1/plugins", "DELETE /"] {
        assert_response(
            &proxy.request(request, FORM_HEADER, ""),
            "405",
            "only reads",
        );
    }

    let post = |origin_headers: &str| {
        proxy.request(
            "POST /login",
            &format!("{FORM_HEADER}{origin_headers}\r\n"),
            "token=none&form=none",
        )
    };
    for origin_headers in [
        "Sec-Fetch-Site: same-site",
        "Origin: null",
        "Origin: http://127.0.0.1:1",
    ] {
        assert_response(&post(origin_headers), "403", "came from the dashboard");
    }

    // A form of the same origin reaches the member, which answers with its own page.
    let response = post("Origin: null\r\nSec-Fetch-Site: same-origin");
    assert!(response.contains("content-type: text/html"), "{response}");
    assert!(!response.contains("set-cookie"), "{response}");
}

#[test]
fn events_stream_and_another_member_takes_over() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    let leader = cluster.leader();
    let mut proxy = Proxy::start(&mut cluster.command(&["dashboard", "--no-open"]));
    proxy.log_in();
    let open_event_stream = |proxy: &Proxy| {
        let mut lines = BufReader::new(proxy.send("GET /events", "", ""))
            .lines()
            .map(Result::unwrap);
        assert!(lines.any(|line| line == "event: status"));
        lines
    };

    // After the leader is killed, the proxy gets its pages from another member.
    let stream = open_event_stream(&proxy);
    kill(&leader["pid"]);
    assert_response(&proxy.get("/"), "200", "<html");
    drop(stream);

    // An open event stream does not keep the proxy from ending on Ctrl-C.
    let _open = open_event_stream(&proxy);
    signal(&proxy.child.id().into(), "INT");
    assert_eq!(
        until("the proxy to end", || proxy.child.try_wait().unwrap()).code(),
        Some(0)
    );
}

#[test]
fn the_browser_gets_the_link_of_a_cluster_without_credentials() {
    let temp = tempfile::tempdir().unwrap();
    let file = MemberFile::write(temp.path(), 1, "http", "");
    let member = Daemon::member(&file.path);
    let kctl = |verb: &str| {
        let mut command = Command::new(kctl_binary());
        command
            .args(["--server", &file.grpc, verb])
            .env("HOME", temp.path())
            .env_remove("KCTL_CONFIG");
        command
    };
    until("the member to answer", || {
        kctl("status")
            .output()
            .unwrap()
            .status
            .success()
            .then_some(())
    });

    // A fake browser that records the link that it should open.
    let browser = temp.path().join("browser");
    fs::write(&browser, "#!/bin/sh\necho \"$1\" >\"$0.opened\"\n").unwrap();
    fs::set_permissions(&browser, fs::Permissions::from_mode(0o755)).unwrap();
    let mut proxy = Proxy::start(kctl("dashboard").env("BROWSER", &browser));
    let opened_link = until("the browser to start", || {
        fs::read_to_string(browser.with_extension("opened"))
            .ok()
            .filter(|link| link.ends_with('\n'))
    });
    assert_eq!(
        opened_link,
        format!("http://{}{}\n", proxy.host, proxy.link)
    );

    proxy.log_in();
    assert_response(&proxy.get("/"), "200", "<html");
    member.stop();
    assert_response(&proxy.get("/"), "502", "no member serves the dashboard");
}
