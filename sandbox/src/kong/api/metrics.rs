//! `/metrics` of the plugin `prometheus`, with the metrics that the stand-in counts.

use std::fmt::Write as _;

use axum::body::Body;
use axum::response::Response;
use http::{HeaderValue, header};

use crate::kong::node::WorkerState;
use crate::kong::version;

/// Answers a scrape. `None` if the plugin is not loaded: then the path does not exist.
pub fn answer(worker: &WorkerState) -> Option<Response> {
    if !worker.conf().has_plugin("prometheus") {
        return None;
    }
    let mut response = Response::new(Body::from(render(worker)));
    let kind = HeaderValue::from_static("text/plain; charset=UTF-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    if let Ok(server) = HeaderValue::try_from(format!("kong/{}", version::simulated())) {
        response.headers_mut().insert(header::SERVER, server);
    }
    Some(response)
}

/// Renders the metrics in Prometheus' text format.
fn render(worker: &WorkerState) -> String {
    let mut text = String::new();

    let is_reachable = !worker.store().is_database_down();
    let help = "Datastore reachable from Kong, 0 is unreachable";
    write_header(&mut text, "datastore_reachable", help, "gauge");
    let _ = writeln!(text, "kong_datastore_reachable {}", u64::from(is_reachable));

    // Since 3.0, Kong only shows the counted requests while the plugin is configured anywhere.
    if worker.has_enabled_config("prometheus") || !version::is_at_least(3, 0, 0) {
        write_response_counts(&mut text, worker);
    }

    let help = "Number of nginx-lua-prometheus errors";
    write_header(&mut text, "nginx_metric_errors_total", help, "counter");
    text.push_str("kong_nginx_metric_errors_total 0\n");
    text
}

fn write_response_counts(text: &mut String, worker: &WorkerState) {
    let counts = worker.shared.response_counts();
    if counts.is_empty() {
        return;
    }

    let (name, help) = if version::is_at_least(3, 0, 0) {
        (
            "http_requests_total",
            "HTTP status codes per consumer/service/route in Kong",
        )
    } else {
        ("http_status", "HTTP status codes per service/route in Kong")
    };
    write_header(text, name, help, "counter");
    for (labels, count) in counts {
        let _ = writeln!(text, "kong_{name}{{{labels}}} {count}");
    }
}

fn write_header(text: &mut String, name: &str, help: &str, kind: &str) {
    let _ = write!(
        text,
        "# HELP kong_{name} {help}\n# TYPE kong_{name} {kind}\n"
    );
}
