//! Tests the parser of `/metrics` with real bodies, whole and in pieces, and with malformed ones.

use kctl_protocol::timeline::Counts;
use proptest::prelude::*;

use super::*;

/// From a node with Kong 3.9, shortened.
const SINCE_3: &str = r#"# HELP kong_bandwidth_bytes Total bandwidth (ingress/egress) throughput in bytes
# TYPE kong_bandwidth_bytes counter
kong_bandwidth_bytes{service="s1",route="r1",direction="egress",workspace="default",consumer=""} 2220
# HELP kong_http_requests_total HTTP status codes per consumer/service/route in Kong
# TYPE kong_http_requests_total counter
kong_http_requests_total{service="",route="r2",code="503",source="kong",workspace="default",consumer=""} 3
kong_http_requests_total{service="s1",route="r1",code="200",source="service",workspace="default",consumer=""} 12
kong_http_requests_total{service="s1",route="r1",code="500",source="kong",workspace="default",consumer="jo"} 4
kong_http_requests_total{service="s1",route="r1",code="502",source="service",workspace="default",consumer=""} 1
# TYPE kong_request_latency_ms histogram
kong_request_latency_ms_bucket{service="s1",route="r1",workspace="default",le="25"} 5
kong_request_latency_ms_bucket{service="s1",route="r1",workspace="default",le="+Inf"} 15
kong_request_latency_ms_count{service="s1",route="r1",workspace="default"} 15
kong_request_latency_ms_sum{service="s1",route="r1",workspace="default"} 1500
kong_nginx_requests_total{node_id="x",subsystem="http"} 99
kong_nginx_metric_errors_total 0
"#;

/// From before 3.0, where answers to consumers are counted a second time under another name.
const BEFORE_3: &str = r#"# TYPE kong_http_consumer_status counter
kong_http_consumer_status{service="s1",route="r1",code="500",consumer="jo"} 9
# TYPE kong_http_status counter
kong_http_status{service="s1",route="r1",code="200"} 7
kong_http_status{service="s1",route="r1",code="504"} 2
kong_http_status_total 100
kong_latency_bucket{service="s1",route="r1",type="kong",le="00001.0"} 4
"#;

/// The sum of the counters of responses in each body, and the sum of those with a 5xx code.
const TOTALS_SINCE_3: (u64, u64) = (3 + 12 + 4 + 1, 3 + 4 + 1);
const TOTALS_BEFORE_3: (u64, u64) = (7 + 2, 2);

fn sum(scrape: Scrape) -> Option<Counts> {
    scrape.end().map(|counters| counters.sum())
}

/// The number of all responses in a body, and of those with 5xx.
fn count_responses(text: &str) -> Option<(u64, u64)> {
    let mut scrape = Scrape::default();
    scrape.feed(text.as_bytes());
    sum(scrape).map(|answers| (answers.answers(), answers.server_errors))
}

#[test]
fn counters_before_and_since_kong_3_are_read() {
    assert_eq!(count_responses(SINCE_3), Some(TOTALS_SINCE_3));
    assert_eq!(count_responses(BEFORE_3), Some(TOTALS_BEFORE_3));
}

#[test]
fn bodies_without_counters_yield_none() {
    for text in [
        "",
        "\n\n",
        "<html><body>kong_http_requests_total{code=\"500\"} 3</body></html>",
        "kong_http_requests_total 3\n",
        "kong_http_requests_totals{code=\"500\"} 3\n",
        "kong_http_statu",
        "kong_datastore_reachable 1\nkong_nginx_metric_errors_tota 0\n",
        "# kong_http_status{code=\"500\"} 3\n",
    ] {
        assert_eq!(count_responses(text), None, "{text:?}");
    }
}

#[test]
fn label_values_may_contain_any_character() {
    for (line, expected) in [
        (
            r#"kong_http_status{service="a\"b,code=\"500\"",route="}{",code="200"} 3"#,
            Some((3, 0)),
        ),
        (
            r#"kong_http_status{service="a\\",route="\\\"",code="503"} 3"#,
            Some((3, 3)),
        ),
        (r#"kong_http_status{code="500"} 1e+03"#, Some((1000, 1000))),
        (
            r#"kong_http_status{code="500"} 2 1700000000000"#,
            Some((2, 2)),
        ),
        (r#"kong_http_status{code="500",} 2"#, Some((2, 2))),
        // Incomplete lines and values that are no counts.
        (r#"kong_http_status{code="500"}"#, None),
        (r#"kong_http_status{code="500""#, None),
        (r#"kong_http_status{code="500\"#, None),
        (r#"kong_http_status{code=500} 2"#, None),
        (r#"kong_http_status{code="500"} NaN"#, None),
        (r#"kong_http_status{code="500"} -1"#, None),
        (r#"kong_http_status{code="500"} 1e300"#, None),
        (r#"kong_http_status{service="x"} 4"#, Some((0, 0))),
    ] {
        assert_eq!(count_responses(line), expected, "{line}");
    }
}

#[test]
fn endless_lines_are_not_buffered() {
    let mut scrape = Scrape::default();
    scrape.feed(b"kong_http_status{service=\"");
    for _ in 0..1_000 {
        scrape.feed(&[b'x'; 4096]);
        assert!(scrape.line.len() <= MAX_LINE + 1);
    }
    scrape.feed(b"\",code=\"500\"} 3\nkong_http_status{code=\"500\"} 2\n");
    assert_eq!(
        sum(scrape),
        Some(Counts {
            requests: 2,
            server_errors: 2,
            ..Counts::default()
        })
    );
}

proptest! {
    #[test]
    fn the_result_does_not_depend_on_the_pieces(
        cuts in prop::collection::vec(0..SINCE_3.len(), 0..9),
        is_before_3 in any::<bool>(),
    ) {
        let (text, expected) = if is_before_3 {
            (BEFORE_3, TOTALS_BEFORE_3)
        } else {
            (SINCE_3, TOTALS_SINCE_3)
        };
        let mut cuts: Vec<_> = cuts.into_iter().map(|cut| cut.min(text.len())).collect();
        cuts.extend([0, text.len()]);
        cuts.sort_unstable();

        let mut scrape = Scrape::default();
        for &[start, end] in cuts.array_windows() {
            scrape.feed(&text.as_bytes()[start..end]);
        }

        let totals = sum(scrape).map(|counts| (counts.answers(), counts.server_errors));
        prop_assert_eq!(totals, Some(expected));
    }

    #[test]
    fn garbage_does_not_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..400),
        line in "kong_http_status\\{[a-z=\",\\\\{}]{0,40}[ 0-9e.+-]{0,9}\n",
    ) {
        let mut scrape = Scrape::default();
        scrape.feed(line.as_bytes());
        scrape.feed(&bytes);
        prop_assert!(sum(scrape).is_none_or(|counts| counts.server_errors <= counts.answers()));
    }
}

#[test]
fn counters_without_requests_yet_are_zero() {
    let text = "kong_datastore_reachable 1\nkong_nginx_metric_errors_total 0\n";
    for piece in 1..text.len() {
        let mut scrape = Scrape::default();
        text.as_bytes()
            .chunks(piece)
            .for_each(|bytes| scrape.feed(bytes));
        assert_eq!(sum(scrape), Some(Counts::default()), "in pieces of {piece}");
    }
}
