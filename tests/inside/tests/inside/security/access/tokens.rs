//! People's tokens: the first administrator's login, contexts, the dashboard's session, and the
//! places in which no token may appear.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use kctl_stand_in::dev::access::load_admin_credentials;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::new_node;
use kctl_tests::output::assert_contains;
use kctl_tests::process::kill;
use kctl_tests::web::{block_on, send_raw_request, status};
use kctl_tests::{exit_code, until};
use serde_json::Value;

use super::machines::grpc_url;
use super::{anonymous_dialer, create_token};

#[test]
fn an_empty_file_gets_a_token_for_exactly_one_login() {
    let cluster = Cluster::start(1, 1);
    // An empty file asks the member for a new token, which is good only for logging in.
    let file = cluster.dir.join("members/1/data/admin-token");
    fs::write(&file, "").unwrap();
    let token = until("a token that the cluster knows", || {
        let token = fs::read_to_string(&file)
            .ok()
            .filter(|text| !text.is_empty())?;
        let whoami = cluster
            .command(&["auth", "whoami"])
            .env("KCTL_TOKEN", &token)
            .output()
            .unwrap();
        whoami.status.success().then_some(token)
    });
    let mut create = cluster.command(&["auth", "token", "create", "--role", "admin"]);
    let output = KctlOutput::from(create.env("KCTL_TOKEN", &token).output().unwrap());
    assert!(output.stderr.contains("TOKEN_WRONG_PURPOSE"), "{output:?}");

    // Of four concurrent logins, one succeeds.
    let logins = ["a", "b", "c", "d"].map(|name| {
        let mut login = cluster.command(&["auth", "login", &grpc_url(&cluster), "--token", &token]);
        login
            .env("KCTL_CONFIG", cluster.temp().join(name))
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    });
    let mut codes = logins.map(|mut login| login.wait().unwrap().code().unwrap());
    codes.sort_unstable();
    assert_eq!(codes[0], exit_code::SUCCESS);
    assert_eq!(codes[1..], [exit_code::DENIED; 3]);
}

#[test]
fn a_restarted_member_does_not_call_the_newest_token_unknown() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    let members = cluster.members();
    let leader = cluster.leader();
    let (dialer, _) = load_admin_credentials(&cluster.dir).unwrap();
    let url = format!("{}/metrics", leader["http"].as_str().unwrap());
    let newest = create_token(&cluster, &["--role", "viewer"]);
    for member in &members {
        kill(&member["pid"]);
    }

    let start =
        |member: &Value| Daemon::member(&cluster.member_config(member["id"].as_u64().unwrap()));
    let request_status = || block_on(status(&dialer, Some(&newest), "GET", &url));

    // Without a quorum the member may not know the token yet. It must not answer 401 then.
    let first_member = start(&leader);
    first_member.wait_for_log("member is up");
    assert!(
        matches!(request_status(), 200 | 503),
        "{}",
        request_status()
    );

    let _others: Vec<_> = members
        .iter()
        .filter(|member| member["id"] != leader["id"])
        .map(start)
        .collect();
    until("the token to count", || {
        (request_status() == 200).then_some(())
    });
}

#[test]
fn no_token_is_in_a_log_a_store_or_a_backup() {
    let cluster = Cluster::start(1, 1);
    let admin_token = create_token(&cluster, &["--role", "admin"]);
    let (_, config) = new_node(&cluster, "kong-9");
    let text = fs::read_to_string(&config).unwrap();

    // The join token is the first quoted value of the agent's configuration.
    let join_token = text.split('"').nth(1).unwrap();
    let _agent = Daemon::agent(&config);
    until("the node to join", || {
        cluster.json(&["node", "list"]).get(1).cloned()
    });
    let backup = cluster.dir.join("backup.tar");
    let output = cluster
        .command(&["cluster", "backup"])
        .arg(&backup)
        .env("KCTL_TOKEN", &admin_token)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    fs::write(
        cluster.dir.join("audit.json"),
        cluster.json(&["audit"]).to_string(),
    )
    .unwrap();

    // Only the agent's own configuration has a token.
    let grep = Command::new("grep")
        .args(["-rlF", "-e", &admin_token, "-e", join_token])
        .arg(&cluster.dir)
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&grep.stdout).trim(),
        config.to_str().unwrap()
    );
}

#[test]
fn a_login_to_a_second_cluster_adds_a_context() {
    let first = Cluster::start(1, 1);
    let second = Cluster::start(1, 1);
    let contexts = || fs::read_to_string(first.dir.join("kctl.toml")).unwrap();
    let first_token = fs::read_to_string(first.dir.join("admin-token")).unwrap();

    // A context is a cluster's entry in kctl's configuration. The first login adds one and selects
    // it. The second login replaces it, and both keep the context of the first cluster.
    for name in ["earlier", "later"] {
        let token = create_token(&second, &["--role", "viewer", "--name", name]);
        first
            .kctl(&["auth", "login", &grpc_url(&second), "--token", &token])
            .ok();
        assert_contains(&first.kctl(&["auth", "whoami"]).stdout, name);
        assert!(contexts().contains(&first_token));
        assert_eq!(contexts().matches("[contexts.").count(), 2);
    }
}

#[test]
fn a_member_closes_its_data_directory_to_other_users() {
    let cluster = Cluster::start(1, 1);
    let dir = cluster.dir.join("members/1/data");
    let mode = || fs::metadata(&dir).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(), 0o700);

    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    kill(&cluster.members()[0]["pid"]);
    until("the next start to close it", || {
        (mode() == 0o700).then_some(())
    });
}

/// The value of a cookie or an HTML attribute: the text after `start`, up to a `;` or a quote.
fn value_after(text: &str, start: &str) -> String {
    let rest = text.split(start).nth(1).unwrap();
    rest.split([';', '"']).next().unwrap().to_owned()
}

/// The hidden field that a page's forms must send back.
fn form_token(page: &str) -> String {
    value_after(page, "name=\"form\" value=\"")
}

#[test]
fn the_cookie_of_the_dashboard_is_no_token() {
    let cluster = Cluster::start(3, 1);
    let token = create_token(&cluster, &["--role", "admin"]);
    let dialer = anonymous_dialer(&cluster);
    let follower = cluster.follower();
    let leader = cluster.leader();
    let send_request = |member: &serde_json::Value, path: &str, header: &str, form: &str| {
        send_raw_request(
            &dialer,
            &format!("{}{path}", member["http"].as_str().unwrap()),
            &format!("{header}\r\n"),
            form,
        )
    };

    // Log in at a follower. Another cookie with non-ASCII text must not disturb that.
    let page = send_request(&follower, "/login", "Accept: */*", "");
    let visit_cookie = format!(
        "Cookie: greeting=grüß; kctl_visit={}",
        value_after(&page, "kctl_visit=")
    );
    let login_form = format!("token={token}&form={}", form_token(&page));
    let login = send_request(&follower, "/login", &visit_cookie, &login_form);
    let session = value_after(&login, "kctl_session=");
    let cookie = format!("Cookie: kctl_session={session}; greeting=grüß");
    let status = |path: &str, header: &str| {
        let response = send_request(&leader, path, header, "");
        response.split(' ').nth(1).unwrap().to_owned()
    };

    assert!(!session.contains(&token));
    assert_eq!(
        status("/", &cookie),
        "200",
        "every member knows the session"
    );

    // The session opens only pages, and session and token cannot replace each other.
    assert_eq!(status("/api/v1/audit", &cookie), "401");
    assert!(
        send_request(&leader, "/api/v1/ClusterService/Status", &cookie, "{}")
            .contains("CREDENTIALS_REQUIRED")
    );
    assert_eq!(
        status("/", &format!("Authorization: Bearer {session}")),
        "401"
    );
    assert_eq!(status("/", &format!("Cookie: kctl_session={token}")), "401");

    // The session can submit forms, until the logout ends it.
    let overview = send_request(&leader, "/", &cookie, "");
    let form = format!("form={}", form_token(&overview));
    let response = send_request(&follower, "/history/99/pause", &cookie, &form);
    assert!(
        response.contains("OPERATION_NOT_FOUND"),
        "a button still acts for the person: {response}"
    );
    send_request(&leader, "/logout", &cookie, &form);
    assert_eq!(status("/", &cookie), "401");
}
