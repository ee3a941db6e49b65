//! The dashboard in headless Chromium: a user follows operations, and acts on them with buttons.
//!
//! Every button leads to a preview, which the user then confirms.
//!
//! `browser.click` takes the label of a link or button, and `wait_for_text` a CSS selector and the
//! expected text. The tests are skipped if there is no browser.
//!
//! A rollout changes nodes in *waves*, of which the first is the *canary*. A *promotion* starts
//! the next wave. A rollout waits for a *held* node, unless the user *excuses* that node.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use kctl_tests::browser::{Browser, Scripts};
use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, request};
use kctl_tests::kong_nodes::{str_field, use_on_route, use_on_route_to, wait_until_served};
use kctl_tests::rocks::WebServer;
use kctl_tests::{plugins, until};
use serde_json::json;

/// A reason that would run as a script, if a page took it for markup.
const MARKUP: &str = "<img src=x onerror=alert(1)> & \"quoted\"";
/// The buttons that lead to a change.
const BUTTONS: &str = "main a.button:not([rel])";

/// `kctl dashboard`, until this is dropped.
struct Proxy(Child);

impl Proxy {
    /// Logs the browser in with the link that the command prints.
    fn open(cluster: &Cluster, browser: &Browser) -> Self {
        let mut proxy = Self(
            cluster
                .command(&["dashboard", "--no-open"])
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        let mut link = String::new();
        BufReader::new(proxy.0.stdout.as_mut().unwrap())
            .read_line(&mut link)
            .unwrap();
        browser.open(link.trim());
        browser.wait_for_text("#changes", "Latest changes");
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts an install on all nodes, and returns the number of its change.
fn start_install(cluster: &Cluster, sources: &Path, flags: &[&str]) -> String {
    let install = [
        "plugin",
        "install",
        sources.to_str().unwrap(),
        "--all-nodes",
        "--detach",
    ];
    cluster
        .kctl(&[&install, flags].concat())
        .ok()
        .trim()
        .to_owned()
}

/// Opens a page of a follower, which asks for a token first.
fn log_in(cluster: &Cluster, browser: &Browser, path: &str, role: &[&str]) {
    let token = cluster.json(&[&["auth", "token", "create", "--role"], role].concat());
    let member = str_field(&cluster.follower(), "http").to_owned();
    browser.open(&format!("{member}{path}"));
    browser.submit("#token", str_field(&token, "token"));
    assert!(browser.text("footer").contains("Log out"));
}

/// Waits for a preview that shows `preview_text`, and confirms it with a reason.
fn confirm(browser: &Browser, preview_text: &str, reason: &str) {
    browser.wait_for_text("main", preview_text);
    browser.submit("input[name=reason]", reason);
}

#[test]
fn a_rollout_is_followed_promoted_and_undone() {
    let Some(browser) = Browser::start(Scripts::On) else {
        return;
    };
    let cluster = Cluster::start(1, 3);
    cluster
        .install(&plugins::working(cluster.temp(), "shown", "1.0.0"))
        .ok();
    let upstream = WebServer::start(cluster.temp(), None);
    upstream.respond_with(200);
    use_on_route_to(&cluster, "shown", &upstream.url);
    let _clients = Clients::start(&cluster.nodes());
    let _proxy = Proxy::open(&cluster, &browser);
    browser.wait_for_text("#link", "● live");

    // The page learns of the operation and of its progress without a reload, which would delete
    // this variable.
    browser.run_script("window.isSame = true");
    let upgrade = plugins::working(cluster.temp(), "shown", "1.1.0");
    let id = start_install(
        &cluster,
        &upgrade,
        &["--canary", "1", "--pause-after", "canary", "-m", MARKUP],
    );
    browser.wait_for_text("#operations", "CANARY_PAUSED");
    assert_eq!(browser.run_script("return window.isSame"), true);
    assert!(browser.text(".about").contains(MARKUP));
    assert!(
        !browser.text(".about").contains("UTC"),
        "the time is relative"
    );
    assert_eq!(
        browser.run_script("return document.title"),
        "▲ upgrade shown 1.1.0 waits · kctl"
    );
    assert!(
        !browser.text("main").contains("kctl operation"),
        "the buttons stand for the commands"
    );

    // A reason code, such as `CANARY_PAUSED`, links to its explanation.
    browser.check_layout("overview");
    browser.click("CANARY_PAUSED");
    browser.wait_for_text("main", "kctl explain CANARY_PAUSED");
    browser.check_layout("code");
    assert_canary_page_shows_rollout(&cluster, &browser, &id);
    browser.open_path("/");

    promote_canary(&cluster, &browser, &id);
    undo_upgrade(&cluster, &browser);
    browser.open_path("/plugins/shown");
    assert_eq!(browser.text(".chart"), "", "no release had errors");
    assert_audit_page_shows_actions(&cluster, &browser);
    assert_eq!(browser.take_errors(), [] as [serde_json::Value; 0]);
}

fn assert_canary_page_shows_rollout(cluster: &Cluster, browser: &Browser, id: &str) {
    let operation = cluster.operation(id);
    let steps = operation["steps"].as_array().unwrap();
    let first_wave = steps.iter().find(|step| step["name"] == "enable").unwrap();
    let canary = str_field(&first_wave["nodes"][0], "node");

    browser.open_path(&format!("/nodes/{canary}"));
    browser.wait_for_text("main", "On this node: enable wave 1 verified");
    browser.wait_for_text(".evidence", "new 1.1.0");
    browser.wait_for_text(".waits", "CANARY_PAUSED");
    browser.check_layout("canary");
}

/// Promotes the canary. The preview offers the equivalent command for copying.
fn promote_canary(cluster: &Cluster, browser: &Browser, id: &str) {
    browser.click("upgrade shown 1.1.0");
    browser.wait_for_text(".timeline", "enable wave 2 ○ Pending");
    browser.wait_for_text(".evidence", "new 1.1.0");
    browser.check_layout("operation");
    browser.click("promote");
    browser.wait_for_text(".terminal", &format!("kctl operation promote {id}"));
    browser.check_layout("promote");

    let origin = browser.run_script("return location.origin");
    browser.devtools(
        "Browser.grantPermissions",
        json!({"origin": origin, "permissions": ["clipboardReadWrite", "clipboardSanitizedWrite"]}),
    );
    browser.click_in_page("Copy");
    until("the command to be copied", || {
        (browser.run_script("return navigator.clipboard.readText()")
            == format!("kctl operation promote {id}"))
        .then_some(())
    });

    assert_eq!(
        cluster.operation(id)["phase"],
        "Paused",
        "a preview changes nothing"
    );
    confirm(browser, "the next step begins", "the canary is fine");
    browser.wait_for_text(".operation header", "✔ Succeeded");
    assert_eq!(
        cluster.loaded_versions("shown"),
        vec![Some("1.1.0".to_owned()); 3]
    );
    browser.wait_for_text(".log", "promote the canary is fine");
}

/// Undoes the upgrade from its page, and waits until clients get the former release.
fn undo_upgrade(cluster: &Cluster, browser: &Browser) {
    browser.click("undo");
    browser.wait_for_text(".report", "shown 1.1.0 → 1.0.0");
    browser.check_layout("undo");
    confirm(browser, "kctl undo 2", "back again");
    browser.wait_for_text(".report", "Restored shown 1.0.0 on 3 nodes");
    browser.wait_for_text(".chart", "Answers on the routes of shown");
    browser.check_layout("change");
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
}

/// The audit log shows people's actions by default, and the control plane's on request.
fn assert_audit_page_shows_actions(cluster: &Cluster, browser: &Browser) {
    browser.click("Audit");
    browser.wait_for_text("h1", "Audit");
    browser.wait_for_text(".log", "back again");
    let identity = cluster.json(&["auth", "whoami"]);
    assert!(browser.text(".log").contains(str_field(&identity, "name")));
    assert!(browser.text(".log").contains(MARKUP));

    assert!(browser.text(".log").contains("undo"));
    let digest = cluster.newest_operation()["digest"].clone();
    assert!(!browser.text(".log").contains(digest.as_str().unwrap()));

    browser.check_layout("audit");
    assert!(!browser.text(".log").contains("control-plane"));
    browser.open_path("/audit?by=all&plugin=shown");
    assert!(browser.text(".log").contains("back again"));
    assert!(browser.text(".log").contains("control-plane"));
}

#[test]
fn pages_show_errors_drift_and_differences_and_remove_a_plugin() {
    let Some(browser) = Browser::start(Scripts::On) else {
        return;
    };
    let cluster = Cluster::start(1, 2);
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "1.0.0"))
        .ok();
    use_on_route(&cluster, "moody");
    let file = cluster.temp().join("kong.yaml");
    std::fs::write(
        &file,
        "_format_version: \"3.0\"\nplugins:\n- name: moody\n  service: s\n",
    )
    .unwrap();
    cluster
        .kctl(&["apply", "-f", file.to_str().unwrap(), "--yes"])
        .ok();
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    let _clients = Clients::start(&cluster.nodes());
    let _proxy = Proxy::open(&cluster, &browser);

    // A release that throws pauses the upgrade. Look at its diff, and abort.
    let throwing_code = "function Handler:access(conf) return conf.limits.minute end";
    let id = start_install(
        &cluster,
        &plugins::with_live_code(cluster.temp(), "moody", "2.0.0", throwing_code),
        &["--on-failure", "pause"],
    );
    browser.open_path(&format!("/history/{id}"));
    browser.wait_for_text(".timeline", "PLUGIN_THROWS");
    browser.wait_for_text(".operation a.button", "retry abort");
    browser.wait_for_text(".timeline a.button", "excuse");
    browser.check_layout("failing");
    browser.click("changed files");
    browser.wait_for_text(".diff .added", throwing_code);
    browser.check_layout("diff");
    browser.open_path(&format!("/history/{id}"));
    browser.click("abort");
    confirm(&browser, "rolls back", "");
    browser.wait_for_text(".operation header", "Aborted");

    // Change a managed configuration behind kctl's back. The plugin's page shows the drift.
    let node = cluster.node("kong-1");
    let managed_entity = cluster
        .entities(&node, "moody")
        .unwrap()
        .into_iter()
        .find(|e| !e["service"].is_null())
        .unwrap();
    let url = format!(
        "{}/plugins/{}",
        node.admin,
        str_field(&managed_entity, "id")
    );
    assert_eq!(
        request(
            reqwest::Method::PATCH,
            &url,
            Some(json!({"enabled": false}))
        )
        .unwrap()
        .0,
        200
    );

    browser.click("moody");
    browser.wait_for_text("[data-key=configs]", "service s no kctl ≠ drift");
    browser.wait_for_text("[data-key=configs]", "route r yes others");

    // Its chart has counted errors during the aborted upgrade.
    let sums = browser.text(&format!("[data-key='chart-{id}-moody'] .sums"));
    let (_, count_during_upgrade) = sums.split_once("during ").unwrap();
    let is_above_zero = count_during_upgrade.starts_with(|digit| ('1'..='9').contains(&digit));
    assert!(is_above_zero, "{sums}");
    browser.check_layout("plugin");

    // The node's page shows its plugin list and its history, and every list page renders.
    browser.open_path("/nodes/kong-1");
    browser.wait_for_text(
        "#setting",
        &format!("plugins = bundled,moody From {}", node.conf),
    );
    browser.wait_for_text(".log td", "install moody 1.0.0 Succeeded");
    let events = browser.text(".log");
    assert_eq!(events.matches("upgrade moody 2.0.0").count(), 1, "{events}");
    assert!(!events.contains("config.applier"), "{events}");
    browser.check_layout("node");
    for page in ["nodes", "plugins", "groups", "members", "problems"] {
        browser.open_path(&format!("/{page}"));
        assert!(browser.text("h1").to_lowercase().starts_with(page));
        browser.check_layout(page);
    }

    // The preview of a removal is the text that `--dry-run` prints.
    browser.open_path("/plugins/moody");
    browser.click("remove");
    browser.wait_for_text(".plan", "Removing will");
    let dry_run_text = cluster
        .kctl(&["plugin", "remove", "moody", "--all-nodes", "--dry-run"])
        .ok();
    assert!(
        dry_run_text
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .starts_with(&browser.text(".plan")),
        "{dry_run_text}"
    );
    browser.check_layout("remove");

    // A removal needs the plugin's name typed in.
    browser.submit("input[name=typed]", "another");
    browser.wait_for_text(".banner", "Nothing was changed");
    assert_eq!(cluster.newest_operation()["change"].to_string(), id);
    browser.submit("input[name=typed]", "moody");
    browser.wait_for_text(".removal", "3 purge ✔ Done");
    browser.check_layout("removal");
    assert_eq!(cluster.loaded_versions("moody"), [None, None]);
    assert_eq!(browser.take_errors(), [] as [serde_json::Value; 0]);
}

#[test]
fn buttons_follow_the_role_and_work_without_javascript() {
    let Some(browser) = Browser::start(Scripts::Off) else {
        return;
    };
    let cluster = Cluster::start(3, 3);
    let sources = plugins::working(cluster.temp(), "shown", "1.0.0");
    let id = start_install(
        &cluster,
        &sources,
        &["--waves", "1,2,3", "--pause-after", "each"],
    );
    let page = format!("/history/{id}");
    let reload_until = |path: &str, selector: &str, expected_text: &str| {
        until(expected_text, || {
            browser.open_path(path);
            browser.text(selector).contains(expected_text).then_some(())
        });
    };

    // Neither a viewer nor the operator of another group gets a button or a preview.
    for role in [&["viewer"][..], &["operator", "--group", "other"]] {
        log_in(&cluster, &browser, &page, role);
        assert_eq!(
            browser.run_script("return location.pathname"),
            page,
            "the login leads to the page that was asked for"
        );
        assert!(browser.text("#link").contains("not live"));

        reload_until("/", ".waits", "_PAUSED");
        for path in [
            "/",
            "/nodes/kong-1",
            "/plugins/shown",
            "/groups",
            "/history",
        ] {
            browser.open_path(path);
            assert_eq!(browser.text(BUTTONS), "", "{role:?} {path}");
            assert_eq!(browser.text(".error"), "", "{role:?} {path}");
        }
        browser.open_path(&format!("{page}/promote"));
        let code = if role == ["viewer"] {
            "ROLE_TOO_LOW"
        } else {
            "GROUP_NOT_ALLOWED"
        };
        assert!(browser.text(".error").contains(code));
        assert!(browser.text("form.confirm").is_empty());
        browser.open_path("/history/1/undo");
        assert!(browser.text(".error").contains(code));
        for path in ["/", "/history", "/history/1"] {
            browser.open_path(path);
            let shows_change = browser.text("main").contains("Change 1");
            assert_eq!(shows_change, role == ["viewer"], "{role:?} {path}");
            assert_eq!(browser.text(BUTTONS), "", "{role:?} {path}");
        }
        browser.open_path("/");
        browser.click("Log out");
        browser.wait_for_text("h1", "Log in");
    }
    browser.check_layout("login");

    // A confirmation approves only the wave that its preview showed.
    log_in(&cluster, &browser, &page, &["operator"]);
    browser.click("promote");
    browser.wait_for_text("main", "the next step begins");
    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    until("the second wave to pause", || {
        let operation = cluster.operation(&id);
        (operation["phase"] == "Paused" && operation["notes"].as_array()?.len() == 3).then_some(())
    });
    confirm(&browser, "the next step begins", "");
    browser.wait_for_text(".banner", "Nothing was changed");
    assert_eq!(cluster.operation(&id)["phase"], "Paused");

    // Hold the last node, and excuse it when the last wave waits for it.
    browser.open_path("/nodes/kong-3");
    browser.click("hold");
    confirm(&browser, "kctl node hold kong-3", "a disk is failing");
    browser.wait_for_text("h1.id", "kong-3");
    reload_until("/", ".tiles", "2/3 ▲ 1 held");

    browser.click("promote");
    confirm(&browser, "the next step begins", "");
    browser.wait_for_text("h1", "Change 1");
    reload_until(&page, BUTTONS, "excuse");
    browser.click("excuse");
    confirm(
        &browser,
        "No barrier waits for this node",
        "it is replaced tomorrow",
    );
    browser.wait_for_text("h1", "Change 1");
    reload_until(&page, ".operation header", "▲ Succeeded in part");

    // The undo of a first install is a removal. The follower shows the new change at once.
    reload_until("/history/1", "[data-key=missing]", "kong-3");
    browser.click("undo");
    confirm(&browser, "- shown 1.0.0", "");
    assert_eq!(browser.text("h1"), "Change 2: undo of 1");
}

#[test]
fn the_button_on_the_first_page_ends_the_errors_of_a_release() {
    let Some(browser) = Browser::start(Scripts::On) else {
        return;
    };
    let cluster = Cluster::start(1, 2);
    cluster
        .install(&plugins::working(cluster.temp(), "late", "1.0.0"))
        .ok();
    let upstream = WebServer::start(cluster.temp(), None);
    upstream.respond_with(200);
    use_on_route_to(&cluster, "late", &upstream.url);

    // Only `Clients` send a key, and they start after both changes have succeeded.
    let code = "function Handler:access(conf) \
        if kong.request.get_query_arg('key') then return conf.limits.minute end end";
    let upgrade = plugins::with_live_code(cluster.temp(), "late", "1.1.0", code);
    cluster.install_with(&upgrade, &["-m", MARKUP]).ok();
    cluster
        .kctl(&[
            "config",
            "set",
            "correlation-id",
            "header_name=x-trace",
            "-y",
        ])
        .ok();
    let _proxy = Proxy::open(&cluster, &browser);
    let clients = Clients::start(&cluster.nodes());

    browser.wait_for_text("#attention .subject", "late change 2");
    browser.wait_for_text(".tiles", "✖ 1 throwing");
    browser.wait_for_text("#changes", "Change 2 ✖ suspected");
    assert!(browser.text("#changes").contains(MARKUP));
    browser.check_layout("incident");

    // One cause has one card, and the only button.
    assert_eq!(browser.text("main .button"), "undo");
    browser.click("undo");
    browser.wait_for_text(".report", "late 1.1.0 → 1.0.0");
    assert!(
        browser
            .text(".plan")
            .contains("<img src=x onerror=alert(1)>")
    );
    browser.check_layout("undo-change");
    browser.click("undo");
    browser.wait_for_text(".title", "Change 4: undo of 2 ✔ succeeded");
    browser.check_layout("rescue");
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    clients.wait_for_more_requests(2);
    assert!(!clients.take_errors().is_empty());
    clients.wait_for_more_requests(10);
    assert!(clients.take_errors().is_empty());

    // The undo of that undo would bring the errors back.
    assert_eq!(browser.text(".title .button"), "");
    browser.open_path("/history/4/undo");
    browser.wait_for_text(".error", "UNDO_RETURNS_TO_HARM");
    browser.check_layout("undo-refused");

    assert_later_change_is_kept(&browser);
    assert_eq!(browser.take_errors(), [] as [serde_json::Value; 0]);
}

/// Follows the links from the history to the configuration of one of Kong's own plugins.
fn assert_later_change_is_kept(browser: &Browser) {
    browser.click("History");
    browser.wait_for_text(".changes", "Change 2: install ↺ undone");
    browser.check_layout("history");
    browser.click("Change 3: configure");
    browser.wait_for_text(".values ins", "x-trace");
    browser.check_layout("change");
    browser.click("correlation-id");
    browser.wait_for_text("[data-key=configs]", "x-trace");
    browser.wait_for_text(".changes", "Change 3: configure ✔ succeeded");
    browser.check_layout("configured-plugin");
}
