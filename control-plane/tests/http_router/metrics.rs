//! `/metrics` follows Prometheus' text format, and has the numbers of the fixture's [`view`].

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::proto::v1::StatusView;

use crate::fixture::{Server, view};

/// Maps each sample (name and labels as written) to its value. Panics on anything the text format
/// forbids.
fn parse_strictly(text: &str) -> BTreeMap<String, f64> {
    let mut families_with_help = BTreeSet::new();
    let mut families_with_type = BTreeSet::new();
    let mut samples = BTreeMap::new();
    let mut family = "";
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            family = rest.split(' ').next().unwrap();
            assert!(families_with_help.insert(family), "{family} is there twice");
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let kind = expected_type(family);
            assert_eq!(rest, format!("{family} {kind}"));
            families_with_type.insert(family);
        } else {
            // A sample, which must belong to the family that was declared last.
            let (sample, value) = line.rsplit_once(' ').unwrap();
            check_sample(sample, family);
            let earlier_value = samples.insert(sample.to_owned(), value.parse().unwrap());
            assert!(earlier_value.is_none(), "{sample} is there twice");
        }
    }
    assert_eq!(families_with_help, families_with_type);
    samples
}

/// The type of a metric, by kctl's naming convention.
fn expected_type(family: &str) -> &'static str {
    if family.ends_with("_total") {
        "counter"
    } else if family.ends_with("_duration_seconds") {
        "histogram"
    } else {
        "gauge"
    }
}

/// Panics unless `sample` is a valid name of `family`, optionally followed by valid labels.
fn check_sample(sample: &str, family: &str) {
    let name = sample.split('{').next().unwrap();
    let suffix = name.strip_prefix(family);
    assert!(
        matches!(suffix, Some("" | "_bucket" | "_sum" | "_count")),
        "{sample}"
    );
    assert!(
        name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'),
        "{sample}"
    );

    let labels = &sample[name.len()..];
    if !labels.is_empty() {
        check_labels(labels);
    }
}

/// Panics unless `text` is `{name="value",…}` with only the escapes that the format allows.
fn check_labels(text: &str) {
    let inner = text.strip_circumfix('{', '}').unwrap();
    let mut quoted = false;
    let mut escaped = false;
    for c in inner.chars() {
        match (escaped, c) {
            (true, '\\' | '"' | 'n') => escaped = false,
            (true, c) => panic!("\\{c} in {text}"),
            (false, '\\') => escaped = quoted,
            (false, '"') => quoted = !quoted,
            (false, c) => {
                assert!(
                    quoted || c == '_' || c == ',' || c == '=' || c.is_ascii_alphanumeric(),
                    "{text}"
                )
            }
        }
    }
    assert!(!quoted, "{text}");
    assert!(!escaped, "{text}");
}

#[tokio::test]
async fn metrics_match_the_view() {
    let server = Server::start(view()).await;
    let response = server.get("/metrics").await;
    assert!(
        response.headers()["content-type"]
            .to_str()
            .unwrap()
            .starts_with("text/plain; version=0.0.4")
    );
    let samples = parse_strictly(&response.text().await.unwrap());
    for (sample, value) in [
        // From the fake member.
        ("kctl_raft_term", 7.0),
        ("kctl_raft_leader", 1.0),
        ("kctl_raft_applied_index", 41.0),
        ("kctl_build_info{version=\"0.1.0\"}", 1.0),
        // From the view: three nodes, and an install that waits for the lost one.
        ("kctl_members{state=\"unreachable\"}", 1.0),
        ("kctl_nodes{state=\"Live\"}", 1.0),
        ("kctl_nodes{state=\"Lost\"}", 1.0),
        ("kctl_nodes{state=\"Unknown\"}", 0.0),
        ("kctl_node_condition{node=\"kong-c3\",code=\"DRIFT\"}", 1.0),
        (
            "kctl_node_plugin_stage{node=\"kong-a1\",plugin=\"rate-guard\",\
             version=\"1.2.0\",stage=\"Enabled\"}",
            1.0,
        ),
        (
            "kctl_plugin_nodes_enabled{group=\"default\",plugin=\"rate-guard\",version=\"1.2.0\"}",
            1.0,
        ),
        (
            "kctl_plugin_nodes{group=\"default\",plugin=\"rate-guard\",version=\"1.2.0\"}",
            3.0,
        ),
        ("kctl_operations{phase=\"Progressing\"}", 1.0),
        ("kctl_operations{phase=\"Paused\"}", 0.0),
        (
            "kctl_operation_waiting{operation=\"op-1\",node=\"kong-c3\",\
             reason=\"AGENT_UNREACHABLE\"}",
            1.0,
        ),
        (
            "kctl_node_plugin_errors_total{node=\"kong-a1\",plugin=\"rate-guard\",\
             version=\"1.2.0\"}",
            0.0,
        ),
        ("kctl_problems{severity=\"error\",code=\"NODE_LOST\"}", 1.0),
        // Counters and histograms exist before their first event.
        (
            "kctl_operations_ended_total{kind=\"upgrade\",outcome=\"Failed\"}",
            0.0,
        ),
        (
            "kctl_rollbacks_total{kind=\"install\",cause=\"failure\"}",
            0.0,
        ),
        (
            "kctl_node_step_duration_seconds_bucket{step=\"enable\",le=\"+Inf\"}",
            0.0,
        ),
    ] {
        assert_eq!(samples.get(sample), Some(&value), "{sample}");
    }
}

#[tokio::test]
async fn special_characters_and_duplicates_do_not_break_a_scrape() {
    let mut view = view();
    view.nodes[0].id = "a\"b\\c\nd} 1".into();
    // The same reason twice: Prometheus rejects a scrape with a duplicate sample.
    let wait = view.operations[0].waiting_on[0].clone();
    view.operations[0].waiting_on.push(wait);
    parse_strictly(&Server::start(view).await.text("/metrics").await);
    parse_strictly(
        &Server::start(StatusView::default())
            .await
            .text("/metrics")
            .await,
    );
}

#[tokio::test]
async fn an_open_event_stream_is_counted() {
    let server = Server::start(view()).await;
    let mut stream = server.get("/events").await;
    assert!(stream.chunk().await.unwrap().is_some());
    assert_eq!(
        parse_strictly(&server.text("/metrics").await)["kctl_http_event_streams"],
        1.0
    );
}

#[tokio::test]
async fn series_that_name_a_node_can_be_left_out() {
    let server = Server::start(view()).await;
    let mut expected = parse_strictly(&server.text("/metrics").await);
    expected.retain(|sample, _| !sample.contains("\"kong-"));
    assert_eq!(
        parse_strictly(&server.text("/metrics?per_node=false").await),
        expected
    );

    assert_eq!(server.get("/metrics?per_node=no").await.status(), 400);
    assert_eq!(server.get("/metrics?other=1").await.status(), 200);
}
