//! What the pages say about changes and about the harm that they do. The fixture's member has one
//! [`change`]. Buttons need credentials, so the tests with a browser press them.

use kctl_protocol::proto::v1::{AttentionView, GroupView, ReleaseNodes, StatusView, SuggestedUndo};

use crate::fixture::{Server, change, client, node, view};

/// Two live nodes that run rate-guard, after the fixture's change.
fn view_after_change() -> StatusView {
    let mut view = view();
    view.operations.clear();
    view.attention.clear();
    view.nodes = ["a", "b"].map(|id| node(id, "Live", "healthy")).into();
    view.groups = vec![GroupView {
        name: "default".into(),
        ..Default::default()
    }];
    view.changes = vec![change()];
    let plugin = &mut view.plugins[0];
    plugin.stage = "Enabled".into();
    plugin.nodes_enabled = 2;
    plugin.nodes_total = 2;
    plugin.operation.clear();
    view
}

fn view_with_throwing_plugin() -> StatusView {
    let mut view = view_after_change();
    view.plugins[0].throwing = 2;
    view.changes[0].outcome = "succeeded".into();
    view.attention = vec![AttentionView {
        severity: "error".into(),
        code: "PLUGIN_THROWS".into(),
        subject: "rate-guard".into(),
        undo: Some(SuggestedUndo {
            group: "default".into(),
            id: 7,
            plugins: Vec::new(),
            overwrite: false,
        }),
        ..Default::default()
    }];
    view
}

#[tokio::test]
async fn the_overview_links_a_problem_to_its_plugin_and_then_lists_changes() {
    let page = Server::start(view_with_throwing_plugin())
        .await
        .text("/")
        .await;
    let (problems, changes) = page.split_once("Latest changes").unwrap();
    assert!(problems.contains("/plugins/rate-guard?group=default"));
    assert!(problems.contains("/history/7?group=default"));
    assert!(changes.contains("Change 7"));
    assert!(changes.contains("✖</span> suspected"));
}

#[tokio::test]
async fn a_throwing_plugin_has_no_check_mark_and_no_green_bar() {
    let server = Server::start(view_with_throwing_plugin()).await;
    for path in ["/plugins", "/plugins/rate-guard"] {
        let page = server.text(path).await;
        assert!(page.contains("✖</span> throwing"), "{path}");
        assert!(!page.contains("✔</span> Enabled"), "{path}");
    }
    let overview = server.text("/").await;
    assert!(overview.contains("✖</span> 1 throwing"));
    assert!(
        server
            .text("/plugins")
            .await
            .contains("<progress class=\"bad\"")
    );
}

#[tokio::test]
async fn without_a_leader_a_change_shows_all_but_its_values() {
    let page = Server::start(view_after_change())
        .await
        .text("/history/7")
        .await;
    for expected in [
        "▲</span> partial",
        "<li>remove legacy</li>",
        "/history/7?group=default&#38;plugin=rate-guard",
        "key-auth, service shop: key_names",
        "The values are not known",
    ] {
        assert!(page.contains(expected), "{expected} is missing");
    }
}

#[tokio::test]
async fn a_pruned_release_has_no_link_to_a_diff() {
    let page = Server::start(view_after_change())
        .await
        .text("/history/7")
        .await;
    assert!(page.contains("/plugins/rate-guard/diff"));
    assert!(!page.contains("/plugins/stamp/diff"));
}

#[tokio::test]
async fn an_unknown_change_is_named_as_such() {
    let server = Server::start(view_after_change()).await;
    for path in [
        "/history/8",
        "/history/0",
        "/history/x",
        "/history/7?group=eu",
    ] {
        assert!(
            server.text(path).await.contains("REVISION_NOT_FOUND"),
            "{path}"
        );
    }
}

#[tokio::test]
async fn the_history_is_filtered_by_group_and_plugin() {
    let server = Server::start(view_after_change()).await;
    for (query, is_listed) in [
        ("group=default&plugin=key-auth", true),
        ("plugin=cors", false),
        ("group=eu", false),
    ] {
        let page = server.text(&format!("/history?{query}")).await;
        assert_eq!(page.contains("Change 7: apply"), is_listed, "{query}");
    }
}

#[tokio::test]
async fn a_plugin_that_kctl_only_configures_has_a_linked_page() {
    let server = Server::start(view_after_change()).await;
    let address = "/plugins/key-auth?group=default";
    assert!(server.text("/plugins").await.contains(address));
    let page = server.text(address).await;
    assert!(page.contains("Configurations in Kong"));
    assert!(page.contains("Change 7: apply"));
    assert!(!page.contains("</span> absent"));
    assert!(!page.contains("Releases in the cluster"));
}

#[tokio::test]
async fn markup_in_the_author_and_message_of_a_change_stays_text() {
    let server = Server::start(view_after_change()).await;
    for path in ["/", "/history", "/history/7", "/plugins/key-auth"] {
        let page = server.text(path).await;
        assert!(page.contains("&#60;b&#62;ana"), "{path}");
        assert!(page.contains("&#60;b&#62;urgent"), "{path}");
        assert!(!page.contains("<b>"), "{path}");
    }
}

#[tokio::test]
async fn without_credentials_no_change_is_undone() {
    let server = Server::start(view_with_throwing_plugin()).await;
    assert!(!server.text("/").await.contains("/history/7/undo"));
    let response = client()
        .post(format!("{}/history/7/undo", server.url))
        .header("content-type", "application/x-www-form-urlencoded")
        .body("form=")
        .send()
        .await
        .unwrap();
    assert!(response.text().await.unwrap().contains("FORM_OUTDATED"));
}

#[tokio::test]
async fn during_an_upgrade_a_lost_node_is_counted_once() {
    let mut view = view_after_change();
    view.nodes[1].last_seen = Some(Default::default());
    view.plugins[0].upgrade = vec![
        ReleaseNodes {
            version: "1.3.0".into(),
            digest: "new".into(),
            nodes: 0,
        },
        ReleaseNodes {
            version: "1.2.0".into(),
            digest: view.plugins[0].digest.clone(),
            nodes: 2,
        },
    ];
    let page = Server::start(view).await.text("/plugins").await;
    assert!(page.contains("1 on 1.2.0, 1 unknown"), "{page}");
}
