//! The dashboard's pages, as a browser without JavaScript gets them.
//!
//! Most tests start from the fixture's [`view`]: kong-a1 is live, kong-b2 suspect and kong-c3 lost.
//! Operation op-1 installs rate-guard 1.2.0, and its second wave (`steps[2]`) waits for kong-c3.

use kctl_protocol::attention;
use kctl_protocol::proto::v1::{
    Condition, HoldView, NodePluginView, NodeStepView, NodeView, PluginView, StatusView, WaitingOn,
};

use crate::fixture::{Server, client, node, view};

#[tokio::test]
async fn the_overview_shows_nodes_states_and_reasons_for_waiting() {
    let server = Server::start(view()).await;
    let page = server.text("/").await;
    for expected in [
        "kong-a1",
        "kong-b2",
        "kong-c3",
        "healthy",
        "proving",
        "unreachable",
        "Live",
        "Suspect",
        "Lost",
        "rate-guard",
        "1.2.0",
        "1/3 enabled",
        "Progressing",
        "wave 2",
        "AGENT_UNREACHABLE",
        "nothing heard from kong-c3",
        "DRIFT",
        "kong.conf cannot be parsed",
        "member 1 leads, others unreachable",
        "change 7",
    ] {
        assert!(page.contains(expected), "{expected} is missing");
    }
    assert!(!page.contains("op-1"));
}

#[tokio::test]
async fn every_state_has_a_symbol_and_a_word() {
    let server = Server::start(view()).await;
    let page = server.text("/").await + &server.text("/members").await;
    for (symbol, word) in [
        ("✔", "healthy"),
        ("◐", "proving"),
        ("✖", "unreachable"),
        ("▲", "Suspect"),
        ("★", "leader"),
    ] {
        assert!(
            page.contains(&format!("{symbol}</span> {word}</span>")),
            "{symbol} {word}"
        );
    }
}

#[tokio::test]
async fn the_progress_bar_puts_pending_nodes_last() {
    let mut view = view();
    view.operations[0].steps[2].nodes[1].status = "pending".into();
    let page = Server::start(view).await.text("/").await;

    let position = |tone| page.find(&format!("<rect class=\"{tone}\"")).unwrap();
    assert!(position("good") < position("busy"));
    assert!(position("busy") < position("idle"));
}

#[tokio::test]
async fn the_page_of_a_change_shows_its_ended_operation() {
    // The fixture's fake member has one failed install, whatever the view says.
    let page = Server::start(StatusView::default())
        .await
        .text("/history/7")
        .await;
    assert!(page.contains("install broken 0.0.1"));
    assert!(page.contains("MISSING_DEPENDENCY"));
    assert!(page.contains("module &#39;resty.foo&#39; not found"));
}

#[tokio::test]
async fn the_page_works_for_an_empty_cluster() {
    let page = Server::start(StatusView::default()).await.text("/").await;
    assert!(page.contains("No node has registered yet"));
    assert!(page.contains("no leader"));
}

#[tokio::test]
async fn markup_in_names_is_escaped() {
    let hostile = "<script>alert(1)</script>\"'><img src=x onerror=alert(1)>";

    // Put the markup into every text of the view.
    let mut view = view();
    view.nodes.push(node(hostile, hostile, hostile));
    view.nodes[0].plugins[0].name = hostile.into();
    view.nodes[0].plugins[0].message = hostile.into();
    view.plugins[0].group = hostile.into();
    view.operations[0].reason = hostile.into();
    view.operations[0].steps[0].nodes[0].message = hostile.into();
    view.operations[0].waiting_on[0].message = hostile.into();
    let cluster = view.cluster.as_mut().unwrap();
    cluster.members[0].http = "javascript:alert(1)".into();
    cluster.members[1].http = format!("http://x/{hostile}");
    view.nodes[0].hold = Some(HoldView {
        reason: hostile.into(),
        ..HoldView::default()
    });
    view.nodes[0].conditions.push(Condition {
        code: hostile.into(),
        message: hostile.into(),
        facts: None,
    });
    view.attention = attention::list(&view);
    view.attention[0].fix = format!("kctl node hold {hostile}");
    let server = Server::start(view).await;

    // Put it into paths and filters too, which pages echo.
    let query: String = hostile.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let filters = ["name", "state", "node", "who", "page"]
        .map(|key| format!("{key}={query}"))
        .join("&");
    let paths_with_markup = ["nodes", "plugins", "history"].map(|kind| format!("/{kind}/{query}"));
    let pages = [
        "/",
        "/problems",
        "/nodes",
        "/nodes/kong-a1",
        "/plugins",
        "/plugins/rate-guard",
        "/history/7",
        "/members",
    ];
    let filtered = ["/nodes", "/history/7", "/audit"].map(|path| format!("{path}?{filters}"));
    for path in pages.into_iter().chain(
        paths_with_markup
            .iter()
            .chain(&filtered)
            .map(String::as_str),
    ) {
        let page = server.text(path).await;
        assert!(!page.contains("<img src=x"), "{path}");
        assert!(!page.contains("href=\"javascript:"), "{path}");
        assert_eq!(
            page.matches("<script").count(),
            1,
            "{path}: only the page's own module"
        );
        assert!(page.contains("&#60;script&#62;"), "{path}");
        assert!(!page.contains(" style="), "{path}");
    }
}

#[tokio::test]
async fn unknown_states_are_shown_unchanged() {
    let mut view = view();
    view.nodes[0].plugins[0].state = "hibernating".into();
    assert!(
        Server::start(view)
            .await
            .text("/")
            .await
            .contains("hibernating")
    );
}

#[tokio::test]
async fn a_held_node_is_not_counted_as_live() {
    let nodes = vec![
        node("a", "Live", "healthy"),
        node("b", "Live", "healthy"),
        node("c", "Held", "healthy"),
    ];
    let page = Server::start(StatusView {
        nodes,
        ..StatusView::default()
    })
    .await
    .text("/")
    .await;
    assert!(page.contains("▲</span> 1 held"), "{page}");
    assert!(!page.contains("all live"), "{page}");
}

#[tokio::test]
async fn a_missing_resource_gets_a_404_page_with_its_code() {
    let server = Server::start(view()).await;
    for (path, code) in [
        ("/nodes/none", "NODE_NOT_FOUND"),
        ("/plugins/none", "PLUGIN_NOT_INSTALLED"),
        ("/plugins/rate-guard?group=none", "PLUGIN_NOT_INSTALLED"),
        ("/codes/NONE", "CODE_UNKNOWN"),
    ] {
        let response = server.get(path).await;
        assert_eq!(response.status(), 404, "{path}");
        assert!(response.text().await.unwrap().contains(code), "{path}");
    }
}

#[tokio::test]
async fn without_credentials_no_form_changes_anything() {
    let server = Server::start(view()).await;
    assert!(!server.text("/history/7").await.contains("/history/7/abort"));

    let post = client().post(format!("{}/history/7/abort", server.url));
    let response = post
        .header("content-type", "application/x-www-form-urlencoded")
        .body("form=")
        .send()
        .await
        .unwrap();
    assert!(response.text().await.unwrap().contains("FORM_OUTDATED"));
}

/// 10,000 nodes with 12 plugins in the middle of a rollout. Every 1,000th node is held. Three nodes
/// fail for two reasons, and about 2,000 have a third problem, each with its own message.
fn large_fleet() -> StatusView {
    let mut view = view();
    let names: Vec<_> = (0..12).map(|n| format!("plugin-{n}")).collect();
    view.plugins = names
        .iter()
        .map(|name| PluginView {
            name: name.clone(),
            ..view.plugins[0].clone()
        })
        .collect();
    view.nodes = (1..=10_000)
        .map(|number| fleet_node(number, &names))
        .collect();
    view.nodes.sort_by(|a, b| a.id.cmp(&b.id));

    // All nodes are in the running wave, and the operation waits for half of them.
    let operation = &mut view.operations[0];
    let step = |id: &String| NodeStepView {
        node: id.clone(),
        status: "proving".into(),
        ..NodeStepView::default()
    };
    operation.steps[2].nodes = view.nodes.iter().map(|node| step(&node.id)).collect();
    let wait = |id: &String| WaitingOn {
        node: id.clone(),
        reason: "NODE_HELD".into(),
        ..WaitingOn::default()
    };
    operation.waiting_on = view
        .nodes
        .iter()
        .take(5_000)
        .map(|node| wait(&node.id))
        .collect();
    StatusView {
        attention: attention::list(&view),
        ..view
    }
}

/// The node `kong-NUMBER` of [`large_fleet`], on which all plugins are healthy.
fn fleet_node(number: i32, plugin_names: &[String]) -> NodeView {
    let is_held = number % 1_000 == 0;
    let state = if is_held { "Held" } else { "Live" };
    let mut node = node(&format!("kong-{number}"), state, "healthy");

    let healthy_plugin = node.plugins.remove(0);
    for name in plugin_names {
        node.plugins.push(NodePluginView {
            name: name.clone(),
            ..healthy_plugin.clone()
        });
    }

    node.conditions = match number {
        7_001 | 9_001 => vec![condition("IN_USE_NOT_ENABLED", "x is in use")],
        8_001 => vec![condition("DISK_FULL", "no room")],
        3_001..5_001 if !is_held => {
            vec![condition("ERROR_LOG_UNREADABLE", &format!("file {number}"))]
        }
        _ => Vec::new(),
    };
    node
}

fn condition(code: &str, message: &str) -> Condition {
    Condition {
        code: code.into(),
        message: message.into(),
        facts: None,
    }
}

/// The nodes of the table, in their order.
fn listed_nodes(page: &str) -> Vec<&str> {
    page.split("<tr data-key=\"node-")
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap())
        .collect()
}

#[tokio::test]
async fn pages_stay_small_with_ten_thousand_nodes_and_show_exceptions_first() {
    let server = Server::start(large_fleet()).await;
    for path in [
        "/",
        "/problems",
        "/nodes",
        "/nodes/kong-1",
        "/plugins/plugin-1",
        "/history/7",
        "/groups",
    ] {
        let bytes = server.text(path).await.len();
        assert!(bytes <= 150_000, "{path} has {bytes} bytes");
    }

    // The three failing nodes come before the thousands with a lesser problem.
    let page = server.text("/").await;
    let first_problems: String = page.split("<li class=").skip(1).take(2).collect();
    assert!(
        first_problems.contains("IN_USE_NOT_ENABLED"),
        "{first_problems}"
    );
    assert!(first_problems.contains("DISK_FULL"), "{first_problems}");
    assert!(
        page.split("<tr data-key=\"node-")
            .nth(1)
            .unwrap()
            .contains("✖</span> DISK_FULL")
    );
    // kong-8001 leads, because it shares its problem with the fewest nodes.
    assert_eq!(
        listed_nodes(&page)[..3],
        ["kong-8001", "kong-7001", "kong-9001"]
    );
    assert!(page.contains("10 held"));
    assert!(page.contains("9990/10000"));
}

#[tokio::test]
async fn nodes_are_filtered_and_paged_in_natural_order() {
    let mut view = large_fleet();
    view.operations.clear();
    view.attention = attention::list(&view);
    let server = Server::start(view).await;

    let held = server.text("/nodes?state=Held&name=&group=default").await;
    assert_eq!(
        listed_nodes(&held),
        (1..=10).map(|n| format!("kong-{n}000")).collect::<Vec<_>>()
    );
    assert_eq!(
        listed_nodes(&server.text("/nodes?code=IN_USE_NOT_ENABLED").await),
        ["kong-7001", "kong-9001"]
    );
    assert_eq!(
        listed_nodes(&server.text("/nodes?plugin=plugin-3&version=9").await),
        [""; 0]
    );

    // 1,111 names begin with kong-2, and kong-2000 among them is held.
    let first = server.text("/nodes?state=Live&name=kong-2").await;
    assert_eq!(listed_nodes(&first)[..3], ["kong-2", "kong-20", "kong-21"]);
    assert!(first.contains("1–50 of 1110"), "{first}");
    assert!(
        first.contains("/nodes?state=Live&#38;name=kong-2&#38;page=2"),
        "{first}"
    );

    // A page beyond the end shows the last one.
    let last = server.text("/nodes?state=Live&name=kong-2&page=99").await;
    assert_eq!(listed_nodes(&last).len(), 10);
    assert_eq!(listed_nodes(&last).last(), Some(&"kong-2999"));
}

/// Three live nodes that all run the plugin, and no operation.
fn healthy_fleet() -> StatusView {
    let mut view = view();
    view.operations.clear();
    view.nodes = ["a", "b", "c"].map(|id| node(id, "Live", "healthy")).into();
    let plugin = &mut view.plugins[0];
    plugin.stage = "Enabled".into();
    plugin.nodes_enabled = 3;
    plugin.operation.clear();
    view
}

#[tokio::test]
async fn a_plugin_is_not_shown_as_healthy_where_kong_is_down() {
    let mut down = healthy_fleet();
    down.nodes[1].kong_state = "down".into();
    let server = Server::start(down).await;
    let page = server.text("/plugins/rate-guard").await;
    assert!(page.contains("2/3 enabled, 1 down"), "{page}");
    assert!(!page.contains("✔</span> Enabled"), "{page}");
    assert!(!server.text("/nodes/b").await.contains("✔</span> healthy"));
    assert!(
        server
            .text("/")
            .await
            .contains("1 not loaded on every node")
    );
}

#[tokio::test]
async fn a_plugin_is_unknown_and_not_absent_on_nodes_without_reports() {
    // This is the view of a member without a leader.
    let mut view = healthy_fleet();
    view.plugins[0].stage = "Installed".into();
    view.plugins[0].nodes_enabled = 0;
    for node in &mut view.nodes {
        *node = NodeView {
            id: node.id.clone(),
            group: node.group.clone(),
            state: "Unknown".into(),
            ..NodeView::default()
        };
    }
    let page = Server::start(view).await.text("/").await;
    assert!(page.contains("unknown on all 3"), "{page}");
    assert!(!page.contains("not loaded"), "{page}");
    assert!(!page.contains("</span> absent"), "{page}");
}
