use super::*;

fn has_lost_captures(plan: &RehearsalPlan) -> bool {
    plan.routes.values().any(|route| route.has_lost_captures)
}

/// Gives each route a distinct configuration, so that both are sampled.
fn plan_rivals(mut routes: [Value; 2]) -> RehearsalPlan {
    for (number, route) in routes.iter_mut().enumerate() {
        route["plugins"] = json!([mine(json!({"number": number}))]);
    }
    plan_file(json!({"routes": routes}))
}

#[test]
fn a_pinned_expression_keeps_the_regex_of_its_path() {
    let regex = r#"http.path ~ "^/u/(?<id>\\d+)""#;
    for expression in [
        format!("net.src.ip in 10.0.0.0/8 && {regex}"),
        format!(r#"({regex} && tls.sni == "a") || (http.path == "/b" && tls.sni == "b")"#),
    ] {
        let plan = plan_route(json!({"expression": expression}));
        assert!(column(&plan, "routes", "expression")[0].starts_with(regex));
        assert_eq!(plan.requests[0].head.path, "/u/1");
        assert!(!has_lost_captures(&plan));
    }
}

#[test]
fn paths_that_become_an_expression_keep_their_regex() {
    let plan = plan_rivals([
        json!({"paths": ["~/u/(.+)"]}),
        json!({"expression": r#"http.path ^= "/""#}),
    ]);
    assert!(column(&plan, "routes", "expression")[1].starts_with(r#"http.path ~ "^/u/(.+)""#));
}

#[test]
fn a_regex_that_cannot_stay_is_named() {
    let plan = plan_route(json!({"paths": ["~/(?!admin)(.+)"]}));
    assert!(has_lost_captures(&plan));
}

#[test]
fn a_route_that_could_outrank_a_pin_is_pinned_too() {
    let highest = (1_u64 << 46) - 1;
    for rival in [
        json!({"paths": ["~/.+"], "regex_priority": -1}),
        json!({"expression": r#"http.path ^= "/""#, "priority": highest}),
    ] {
        let plan = plan_rivals([json!({"paths": ["/pay"]}), rival]);
        for route in plan.document["routes"].as_array().unwrap() {
            assert!(route.to_string().contains("kctl"), "{route}");
        }
    }
}
