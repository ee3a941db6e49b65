//! The stand-in's `/metrics` counts responses as Kong's plugin `prometheus` does.

use crate::node::{ADMIN_PORT, Answer, Datastore, Node, ONE_ROUTE_CONFIG, STATUS_PORT};

/// Continues [`ONE_ROUTE_CONFIG`] with a second route, and a service whose upstream does not
/// listen.
const MORE_ROUTES: &str = r#"  - name: broken
    paths: ["/broken"]
- name: dead
  url: http://127.0.0.1:9
  routes:
  - name: r2
    paths: ["/dead"]
"#;

/// Turns the counting on, and makes Kong itself answer 503 on the route `broken`.
const COUNTING_PLUGINS: &str = "\
plugins:
- name: prometheus
  config:
    status_code_metrics: true
- name: request-termination
  route: broken
  config:
    status_code: 503
";

const NO_COUNTERS: [&str; 0] = [];

fn start_node(plugins: &str) -> Node {
    let config = format!("{ONE_ROUTE_CONFIG}{MORE_ROUTES}{plugins}");
    let node = Node::new(&Datastore::Declarative(&config));
    node.start();
    node
}

fn scrape(node: &Node, port: u16) -> Answer {
    node.http("GET", port, "/metrics", None)
}

/// The lines that count responses. Also checks that the Admin API and the Status API agree.
fn counters(node: &Node) -> Vec<String> {
    let admin = scrape(node, ADMIN_PORT);
    let status = scrape(node, STATUS_PORT);
    assert_eq!(admin.status, 200, "{admin:?}");
    assert_eq!(status.status, 200, "{status:?}");
    assert_eq!(admin.body, status.body);
    assert_eq!(admin.headers["content-type"], "text/plain; charset=UTF-8");
    assert!(
        admin
            .body
            .contains("# TYPE kong_datastore_reachable gauge\nkong_datastore_reachable 1\n")
    );
    let lines = admin
        .body
        .lines()
        .filter(|line| line.starts_with("kong_http"));
    lines.map(str::to_owned).collect()
}

fn counter_line(service: &str, route: &str, code: u16, source: &str, count: u32) -> String {
    format!(
        "kong_http_requests_total{{service=\"{service}\",route=\"{route}\",code=\"{code}\",\
         source=\"{source}\",workspace=\"default\",consumer=\"\"}} {count}"
    )
}

#[test]
fn answers_are_counted_by_code_until_the_node_is_restarted() {
    let node = start_node(COUNTING_PLUGINS);
    assert_eq!(counters(&node), NO_COUNTERS);

    for path in ["/a", "/a", "/broken", "/dead", "/nowhere"] {
        node.proxy(path);
    }
    let expected = [
        counter_line("dead", "r2", 502, "kong", 1),
        counter_line("s1", "broken", 503, "kong", 1),
        counter_line("s1", "r1", 200, "service", 2),
    ];
    assert_eq!(
        counters(&node),
        expected,
        "{:#?}",
        scrape(&node, ADMIN_PORT)
    );

    // A reload keeps the counters, and a restart resets them.
    node.reload_and_wait();
    node.proxy("/a");
    assert_eq!(
        counters(&node)[2],
        counter_line("s1", "r1", 200, "service", 3)
    );
    node.kong("restart -c <CONF> -p <PREFIX>");
    node.wait_until("the node answers", || {
        scrape(&node, ADMIN_PORT).status == 200
    });
    assert_eq!(counters(&node), NO_COUNTERS);
}

#[test]
fn metrics_need_prometheus_loaded_and_configured() {
    // Without `status_code_metrics`, the plugin counts nothing.
    let with_defaults = start_node("plugins:\n- name: prometheus\n");
    with_defaults.proxy("/a");
    assert_eq!(counters(&with_defaults), NO_COUNTERS);

    let without_plugin = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
    without_plugin.set_conf("plugins", "golden");
    without_plugin.start();
    assert_eq!(scrape(&without_plugin, ADMIN_PORT).status, 404);
    assert_eq!(scrape(&without_plugin, STATUS_PORT).status, 404);
}
