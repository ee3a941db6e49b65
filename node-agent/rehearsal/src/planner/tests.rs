mod change;
mod enterprise;
mod login;
mod pin;

use futures_util::FutureExt as _;
use kctl_protocol::probe::Probe;
use kctl_router::entities::EntityStore;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn plan_workspaces(files: &[Value], probes: &[Probe]) -> RehearsalPlan {
    let task = RehearsalTask {
        probes: probes.to_vec(),
        ..RehearsalTask::default()
    };
    let tasks = Tasks::from([("mine".parse().unwrap(), task)]);
    let stores: Vec<_> = files.iter().map(EntityStore::from_declarative).collect();
    plan(&stores, &tasks).now_or_never().unwrap().unwrap()
}

fn plan_file(file: Value) -> RehearsalPlan {
    plan_workspaces(&[file], &[])
}

fn plan_route(route: Value) -> RehearsalPlan {
    plan_file(json!({"routes": [route], "plugins": [{"name": "mine"}]}))
}

fn mine(config: Value) -> Value {
    json!({"name": "mine", "config": config})
}

fn route(name: &str, plugins: &[Value]) -> Value {
    json!({"name": name, "paths": [format!("/{name}")], "plugins": plugins})
}

/// Each sample as `ROUTE×CONFIGURATIONS`.
fn samples(plan: &RehearsalPlan) -> Vec<String> {
    let mut samples = Vec::new();
    for request in plan
        .requests
        .iter()
        .filter(|request| request.head.method == "GET" && request.credentials.is_empty())
    {
        if let RequestOrigin::Generated(sample) = &request.origin {
            samples.push(format!(
                "{}×{}",
                plan.routes[&sample.route_id].label, sample.configurations
            ));
        }
    }
    samples
}

fn gaps(plan: &RehearsalPlan) -> Vec<String> {
    plan.coverage
        .values()
        .flat_map(|coverage| &coverage.gaps)
        .map(|gap| format!("{}: {}", gap.place, gap.reason))
        .collect()
}

fn column<'a>(plan: &'a RehearsalPlan, table: &str, field: &str) -> Vec<&'a str> {
    let rows = plan.document[table].as_array().unwrap();
    let mut values: Vec<_> = rows.iter().filter_map(|row| row[field].as_str()).collect();
    values.sort_unstable();
    values
}

fn has_pin(plan: &RehearsalPlan) -> bool {
    plan.document["routes"].to_string().contains("kctl")
}

#[test]
fn an_unused_plugin_has_no_requests() {
    let plan =
        plan_file(json!({"routes": [route("a", &[json!({"name": "mine", "enabled": false})])]}));
    assert!(plan.requests.is_empty());
    assert_eq!(plan.coverage.values().next().unwrap().configurations, 0);
}

#[test]
fn equal_configurations_count_once_and_prefer_a_route_without_auth() {
    let plan = plan_file(json!({"routes": [
        route("locked", &[mine(json!({"a": 1, "b": 2})), json!({"name": "key-auth"})]),
        route("open", &[mine(json!({"b": 2, "a": 1})), json!({"name": "http-log"})]),
    ]}));
    assert_eq!(samples(&plan), ["open×2", "locked×0"]);
    assert_eq!(
        column(&plan, "plugins", "name"),
        ["key-auth", "mine", "mine"]
    );
    assert!(
        plan.routes
            .values()
            .any(|route| route.plugins.contains("http-log"))
    );
}

#[test]
fn rare_configurations_stay_within_the_limit() {
    let keyed = |n| {
        route(
            &format!("r{n}"),
            &[mine(json!({"key": format!("k{n}"), "mode": "a"}))],
        )
    };
    let mut routes: Vec<_> = (0..200).map(keyed).collect();
    routes.push(route("rare", &[mine(json!({"key": "z", "mode": "b"}))]));
    routes.push(route("bare", &[]));
    let plan = plan_file(json!({"routes": routes, "plugins": [mine(json!({}))]}));
    assert_eq!(samples(&plan).len(), MAX_SAMPLES);
    assert!(samples(&plan).contains(&"rare×1".into()));
    assert!(samples(&plan).contains(&"bare×1".into()));
    assert!(gaps(&plan)[0].contains("and 151 more: the limit is 50"));
}

#[test]
fn unusable_configurations_are_gaps() {
    let file = json!({
        "services": [
            {"name": "off", "enabled": false, "routes": [route("a", &[mine(json!({"n": 1}))])]},
            {"name": "rpc", "url": "tcp://x:1", "routes": [route("b", &[mine(json!({"n": 2}))])]},
            {"name": "empty", "plugins": [mine(json!({}))]},
        ],
        "routes": [
            route("c", &[mine(json!({"key": "{vault://aws/key}"}))]),
            route("d", &[mine(json!({"key": "{vault://local/key}"}))]),
        ],
        "vaults": [{"name": "env", "prefix": "local"}, {"name": "env", "prefix": "other"}],
    });
    let plan = plan_workspaces(&[json!({"plugins": [mine(json!({}))]}), file], &[]);
    assert_eq!(samples(&plan), ["d×1"]);
    assert_eq!(
        gaps(&plan),
        [
            "other workspaces: a rehearsal covers only one workspace",
            "route b: a rehearsal sends no gRPC or stream traffic",
            "route c: the configuration needs a vault other than env",
            "service empty: no HTTP route uses the configuration",
            "route a: the service is disabled",
        ]
    );
}

#[test]
fn requests_fit_their_route() {
    let expression = r#"(http.method == "PUT") && http.path ^= "/a/" && http.queries.v == "2""#;
    let cases = [
        (json!({"hosts": ["*.x.test:81"]}), "GET http://a.x.test:81/"),
        (
            json!({"hosts": ["x.*"], "methods": ["PUT"]}),
            "PUT http://x.test/",
        ),
        (
            json!({"paths": [r"~/u\/(?<id>\d{2})$"]}),
            "GET http://localhost/u/11",
        ),
        (
            json!({"headers": {"V": ["~*^v[2-3]$"]}}),
            "GET http://localhost/",
        ),
        (
            json!({"protocols": ["https"], "snis": ["x"]}),
            "GET https://localhost/",
        ),
        (
            json!({"expression": expression}),
            "PUT http://localhost/a/?v=2",
        ),
    ];
    for (route, expected) in cases {
        let plan = plan_route(route);
        let PlannedRequest { head, is_https, .. } = &plan.requests[0];
        let scheme = if *is_https { "https" } else { "http" };
        assert_eq!(
            format!(
                "{} {scheme}://{}{}",
                head.method, head.headers[0].1, head.path
            ),
            expected
        );
        assert!(!has_pin(&plan), "{expected}");
    }
}

#[test]
fn a_route_without_a_sure_request_is_pinned() {
    for route in [
        json!({"paths": ["~/(?!admin).+"]}),
        json!({"paths": ["~/((a{999}){999}){999}"]}),
        json!({"expression": "net.src.ip in 10.0.0.0/8"}),
        json!({"expression": "(".repeat(10_000)}),
    ] {
        let plan = plan_route(route);
        assert_eq!(plan.requests.len(), 2);
        assert!(has_pin(&plan));
    }
}

#[test]
fn a_probe_keeps_its_routes_unchanged() {
    let file = json!({"routes": [
        route("pay", &[mine(json!({}))]),
        route("other", &[]),
        {"name": "rival", "paths": ["~/p.y"], "protocols": ["https"]},
    ]});
    let probes =
        ["/x/../p%61y", "/none?key=secret"].map(|path| Probe::parse(path, "", &[], 0).unwrap());
    let plan = plan_workspaces(&[file], &probes);
    assert_eq!(column(&plan, "routes", "name")[1..], ["pay", "rival"]);
    assert_eq!(column(&plan, "plugins", "name"), ["mine", "mine"]);
    assert_eq!(samples(&plan), ["pay×1"]);
    assert!(plan.requests.last().unwrap().is_https);
    assert_eq!(gaps(&plan), ["probe GET /none: no HTTP route matches it"]);
}

#[test]
fn the_document_has_only_the_needed_consumers() {
    let file = json!({
        "routes": [route("a", &[])],
        "plugins": [
            {"name": "key-auth", "config": {"anonymous": "guest"}},
            {"name": "basic-auth"}, {"name": "hmac-auth"}, {"name": "jwt"},
        ],
        "consumers": [
            {"username": "basic", "basicauth_credentials": [{"username": "u", "password": "p"}]},
            {"username": "guest"},
            {"username": "hmac", "hmacauth_credentials": [{"username": "h"}]},
            {"username": "jwt", "jwt_secrets": [{"key": "i"}]},
            {"username": "key", "keyauth_credentials": [{"key": "k"}], "acls": [{"group": "g"}]},
            {"username": "own", "plugins": [mine(json!({}))]},
            {"username": "stranger", "keyauth_credentials": [{"key": "other"}]},
        ],
    });
    let headers = [
        "Authorization: Basic dTpw".into(),
        "Proxy-Authorization: hmac username=\"h\"".into(),
    ];
    let probe = Probe::parse("/a?apikey=k&jwt=e30.eyJpc3MiOiJpIn0.x", "", &headers, 0).unwrap();
    let plan = plan_workspaces(&[file], &[probe]);
    assert_eq!(
        column(&plan, "consumers", "username"),
        ["basic", "guest", "hmac", "jwt", "key", "own"]
    );
    let keys = column(&plan, "keyauth_credentials", "key");
    assert!(keys.contains(&"k"));
    assert!(!keys.contains(&"other"));
    assert_eq!(column(&plan, "acls", "group"), ["g"]);
    assert_eq!(plan.document["_transform"], true);
}

#[test]
fn a_route_names_its_left_out_plugins_except_for_loggers() {
    let plugins = ["http-log", "rate-limiting"].map(|name| json!({"name": name}));
    let plan = plan_route(route("a", &plugins));
    assert_eq!(
        plan.routes.values().next().unwrap().left_out,
        BTreeMap::from([("rate-limiting".to_owned(), Some(910))])
    );
}

fn path_patterns() -> impl Strategy<Value = String> {
    let atom = prop::sample::select(vec![
        "x", "v2", r"\d", r"\w", "[^/]", "[A-F]", ".", r"\/y", r"\.z",
    ]);
    atom.prop_map(str::to_owned)
        .prop_recursive(3, 12, 2, |inner| {
            let repeat = prop::sample::select(vec!["?", "*", "+", "+?", "{3}", "{0,2}"]);
            prop_oneof![
                (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("{a}{b}")),
                (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("({a}|{b})")),
                (inner, repeat).prop_map(|(a, repeat)| format!("(?:{a}){repeat}")),
            ]
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn generated_paths_match_their_regex(pattern in path_patterns()) {
        let plan = plan_route(json!({"paths": [format!("~/ps?{pattern}$")]}));
        let regex = regex::bytes::Regex::new(&format!("(?-u)^/ps?{pattern}$")).unwrap();
        prop_assert!(regex.is_match(plan.requests[0].head.path.as_bytes()));
        prop_assert!(!has_pin(&plan));
    }
}

#[test]
fn a_route_does_not_depend_on_kongs_default_protocols() {
    let plan = plan_route(route("a", &[]));
    assert_eq!(
        plan.document["routes"][0]["protocols"],
        json!(["http", "https"])
    );
}
