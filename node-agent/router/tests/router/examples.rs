//! Common tables, in which a request must count for its route alone.

use crate::replay::replay;

const WITH_HOST: &str = "$request $http_host";
const WITH_VARIABLES: &str = "$request_method $request_uri $host";

#[track_caller]
fn assert_exact(log: &str, flavor: &str, lines: &[&str]) {
    let tallies = replay(&format!("kong 3 9 {flavor} seed 0\n{}", lines.join("\n")));
    let tally = &tallies[log];
    assert_eq!(tally.shared, 0, "{tally}");
    assert!(tally.wrong.is_empty(), "{tally}");
}

#[test]
fn the_flavor_decides_between_a_pattern_and_more_matchers() {
    for (flavor, winner) in [
        ("traditional", "reads"),
        ("traditional_compatible", "item"),
        ("expressions", "item"),
    ] {
        let lines = [
            r#"{"name": "item", "paths": ["~/items/[0-9]+"]}"#,
            r#"{"name": "reads", "paths": ["/"], "methods": ["GET"]}"#,
            &format!("{winner} 200 GET a.test a.test GET /items/7"),
        ];
        assert_exact("$request", flavor, &lines);
    }
}

#[test]
fn a_host_from_an_unknown_plugin_is_ignored() {
    let lines = [
        r#"{"name": "shop", "hosts": ["a.test"], "paths": ["/shop"]}"#,
        r#"{"name": "cart", "hosts": ["a.test"], "paths": ["/shop/cart"]}"#,
        "cart 200 GET inner inner GET /shop/cart",
    ];
    assert_exact(WITH_HOST, "traditional_compatible", &lines);
}

#[test]
fn a_transformer_tells_whose_host_was_logged() {
    let plugin =
        r#"{"name": "request-transformer", "config": {"replace": {"headers": ["Host:inner"]}}}"#;
    let lines = [
        &format!(r#"{{"name": "a", "hosts": ["a.test"], "plugins": [{plugin}]}}"#),
        r#"{"name": "b", "hosts": ["b.test"]}"#,
        "a 404 GET inner inner GET /",
        "a 401 GET a.test a.test GET /",
        "b 200 GET b.test b.test GET /",
    ];
    assert_exact(WITH_HOST, "traditional_compatible", &lines);
}

#[test]
fn a_route_keeps_the_requests_that_end_on_the_error_page() {
    let lines = [
        r#"{"name": "upload", "methods": ["PUT"], "paths": ["/files"]}"#,
        "upload 400 GET a.test a.test PUT /files",
        "upload 502 GET a.test a.test PUT /files",
    ];
    assert_exact(WITH_VARIABLES, "traditional_compatible", &lines);
}
