use std::collections::BTreeSet;

use futures_util::FutureExt as _;
use kctl_protocol::routes::{RouteLabel, RouteScope, RouteSelector, RouteWatches};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::entities::EntityStore;

fn open(workspaces: &[Value]) -> Vec<EntityStore> {
    let open_one = |file: &Value| {
        let mut file = file.clone();
        file["_format_version"] = json!("3.0");
        EntityStore::from_declarative(&file)
    };
    workspaces.iter().map(open_one).collect()
}

fn read(stores: &[EntityStore], router: Router) -> RouteTable {
    RouteTable::new(
        RouteInventory::read(stores, router)
            .now_or_never()
            .unwrap()
            .unwrap(),
    )
}

fn build(routes: Value) -> RouteTable {
    read(&open(&[json!({"routes": routes})]), Router::Traditional)
}

/// `request` is a method, a target and optionally a host.
fn attribute(table: &mut RouteTable, request: &str) -> Option<Attribution> {
    let words: Vec<_> = request.split(' ').map(str::as_bytes).collect();
    let logged = LoggedRequest {
        method: Some(words[0]),
        host: words.get(2).copied(),
        target: words[1],
        ..LoggedRequest::default()
    };
    table.attribute(&logged).ok()
}

fn find_label(table: &RouteTable, key: RouteKey, route: Option<&str>) -> Option<RouteLabel> {
    let scope = RouteScope {
        route: route.map(Into::into),
        ..RouteScope::default()
    };
    let selector = RouteSelector {
        later_ms: None,
        plugin: None,
        scopes: [scope].into(),
    };
    let mut selection = Selection::new(table, &selector, &PluginScopes::default());
    selection
        .update(table, &BTreeSet::new())
        .members
        .get(&key)
        .cloned()
}

fn assert_routes(mut table: RouteTable, cases: &[(&str, &str)]) {
    for (request, expected) in cases {
        let name = attribute(&mut table, request)
            .map(|found| find_label(&table, found.key, None).unwrap().name)
            .unwrap_or_default();
        let names: BTreeSet<_> = name.split(" or ").collect();
        assert_eq!(names, expected.split(" or ").collect(), "{request}");
    }
}

fn select_plugin(workspaces: &[Value]) -> (RouteTable, Selection) {
    let stores = open(workspaces);
    let selector = RouteSelector {
        plugin: Some("mine".into()),
        ..RouteSelector::default()
    };
    let watches = RouteWatches::from([("change".into(), selector.clone())]);
    let plugins = PluginScopes::read(&stores, &watches)
        .now_or_never()
        .unwrap()
        .unwrap();
    let table = read(&stores, Router::Traditional);
    let selection = Selection::new(&table, &selector, &plugins);
    (table, selection)
}

#[test]
fn routes_are_pooled_by_their_configuration_and_their_other_plugins() {
    let route = |name: &str, plugins: &[&str]| {
        let plugins: Vec<_> = plugins.iter().map(|name| json!({"name": name})).collect();
        json!({"name": name, "paths": [format!("/{name}")], "plugins": plugins})
    };
    let shop = [
        route("cart", &[]),
        route("list", &[]),
        route("pay", &["key-auth"]),
        route("own", &["mine"]),
    ];
    let docs = [route("faq", &[]), route("api", &[])];
    let (table, mut selection) = select_plugin(&[json!({"services": [
        {"name": "shop", "plugins": [{"name": "mine"}], "routes": shop},
        {"name": "docs", "plugins": [{"name": "mine"}], "routes": docs},
    ]})]);
    let set = selection.update(&table, &BTreeSet::new());

    let list_names = |keys: &[RouteKey]| {
        let mut names: Vec<_> = keys.iter().map(|key| &*set.members[key].name).collect();
        names.sort_unstable();
        names.join(" ")
    };
    let pools: BTreeSet<_> = set
        .pools
        .values()
        .map(|pool| list_names(&pool.members))
        .collect();
    assert_eq!(
        Vec::from_iter(pools),
        ["api faq", "cart list", "cart list pay"]
    );
    let mut alone: Vec<_> = set.members.keys().copied().collect();
    alone.retain(|key| !set.members[key].is_pooled);
    assert_eq!(list_names(&alone), "own pay");
}

#[test]
fn an_error_page_counts_with_the_configuration_of_its_route() {
    let routes = ["pay", "refund"]
        .map(|name| json!({"name": name, "paths": [format!("/{name}")], "methods": ["POST"]}));
    let (mut table, mut selection) = select_plugin(&[json!({
        "services": [{"name": "shop", "plugins": [{"name": "mine"}], "routes": routes}],
        "routes": [{"name": "rest", "paths": ["/"]}],
    })]);
    let error_page = LoggedRequest {
        method: Some(b"GET".as_slice()),
        method_source: MethodSource::Variable,
        host: None,
        target: b"/pay",
        status: Some(502),
    };
    let key = table.attribute(&error_page).unwrap().key;
    let set = selection.update(&table, &BTreeSet::new());
    let pools = set
        .pools
        .values()
        .filter(|pool| pool.members.contains(&key));
    let names: BTreeSet<_> = pools.map(|pool| pool.name.as_str()).collect();
    assert_eq!(Vec::from_iter(names), ["route pay", "service shop"]);
}

#[test]
fn only_routes_that_surely_lose_are_dropped() {
    let table = build(json!([
        {"name": "rest", "paths": ["/"]},
        {"name": "orders", "paths": ["/orders", "/o/", "/café"]},
        {"name": "item", "paths": [r"~/orders/(?<id>\d+)$"]},
        {"name": "write", "paths": ["/ord"], "methods": ["POST", "PURGE"]},
        {"name": "beta", "paths": ["/beta"], "headers": {"x-beta": ["1", "2"]}},
        {"name": "tls", "paths": ["/tls"], "snis": ["a.test"]},
        {"name": "pcre", "paths": ["~/look(?!out)"]},
        {"name": "tcp", "protocols": ["tcp"], "destinations": [{"port": 9}]},
    ]));
    assert_routes(
        table,
        &[
            ("GET /other", "rest"),
            ("GET /ordersheet", "orders"),
            ("GET /orders/7?next=/x", "item"),
            ("GET //x/%2e%2E/%6frders/./7", "item"),
            ("GET /orders%2f7", "orders"),
            ("GET /caf%C3%A9", "orders"),
            ("GET http://a.test/o/1", "orders"),
            ("POST /orders/7", "write"),
            ("LOCK /orders", "orders or write"),
            ("GET /beta", "beta or rest"),
            ("GET /tls", "tls or rest"),
            ("GET /lookout", "pcre or rest"),
            ("OPTIONS *", ""),
        ],
    );
}

#[test]
fn hosts_decide_where_the_log_has_them() {
    let table = build(json!([
        {"name": "api", "hosts": ["a.test"], "paths": ["/api"]},
        {"name": "orders", "hosts": ["a.test"], "paths": ["/api/orders"]},
        {"name": "other", "hosts": ["b.*"], "paths": ["/api/other"]},
        {"name": "shop", "hosts": ["a.test"], "paths": ["/shop"]},
        {"name": "shops", "hosts": ["*.test"], "paths": ["/shop"]},
    ]));
    assert_routes(
        table,
        &[
            ("GET /api/orders", "orders"),
            ("GET /api/other", "other or api"),
            ("GET /api/other b.test", "other"),
            ("GET /shop", "shop or shops"),
            ("GET /shop a.test:8000", "shop"),
            ("GET /shop A.test", "shop or shops"),
            ("GET /shop x.y.test", "shops"),
            ("GET /shop test", ""),
        ],
    );
}

#[test]
fn a_catch_all_shares_requests_whose_host_a_plugin_may_have_set() {
    let table = build(json!([
        {"name": "shop", "hosts": ["a.test"], "paths": ["/shop"]},
        {"name": "rest", "paths": ["/"]},
    ]));
    assert_routes(
        table,
        &[
            ("GET /shop inner", "shop or rest"),
            ("GET /shop a.test", "shop"),
            ("GET /docs inner", "rest"),
        ],
    );
}

#[test]
fn expressions_rank_by_priority() {
    let stores = open(&[json!({"routes": [
        {"name": "rest", "paths": ["/"]},
        {"name": "low", "priority": 1, "expression": r#"http.path ^= "/a" || http.path == "/b""#},
        {"name": "high", "priority": 2,
         "expression": r#"http.path ^= "/a" && http.method != "GET" && !(http.path =^ ".js")"#},
        {"name": "plain", "protocols": ["http"], "expression": r#"http.path ~ "/plain$""#},
    ]})]);
    assert_routes(
        read(&stores, Router::Expressions(Calculation::ByPath)),
        &[
            ("GET /a", "low"),
            ("PUT /a", "high"),
            ("PUT /a.js", "low"),
            ("GET /b", "low"),
            ("GET /b/", "rest"),
            ("GET /x/plain", "plain or rest"),
        ],
    );
}

#[test]
fn the_calculation_of_priorities_decides() {
    let stores = open(&[json!({"routes": [
        {"name": "item", "paths": [r"~/items/\d+", "/a"]},
        {"name": "longer", "paths": ["/a/b"]},
        {"name": "writes", "paths": ["/"], "methods": ["PUT"]},
    ]})]);
    for (calculation, of_item, of_prefix) in [
        (Calculation::ByRoute, "item", "item"),
        (Calculation::ByPath, "item", "longer"),
        (Calculation::Strict, "item or writes", "longer"),
    ] {
        assert_routes(
            read(&stores, Router::Compatible(calculation)),
            &[("PUT /items/1", of_item), ("GET /a/b", of_prefix)],
        );
    }
}

#[test]
fn patterns_that_begin_alike_are_told_apart() {
    let routes: Value = (0..12)
        .map(|n| json!({"name": format!("r{n}"), "paths": [format!(r"/(v1|v2)/\w+/r{n}s?$")]}))
        .collect();
    assert_routes(
        read(&open(&[json!({"routes": routes})]), Router::Legacy),
        &[
            ("GET /v1/r2/r1", "r1"),
            ("GET /v2/x/r11s", "r11"),
            ("GET /v3/x/r1", ""),
        ],
    );
}

#[test]
fn a_pattern_is_found_once_by_a_segment_that_a_path_repeats() {
    let routes =
        (0..12).map(|n| json!({"name": format!("r{n}"), "paths": [format!(r"~/v\d+/r{n}/x")]}));
    let repeated = format!("GET /v1/r2/x{}", "/r2".repeat(2 * MAX_CANDIDATES));
    assert_routes(
        build(routes.collect()),
        &[
            ("GET /v1/r1/xy", "r1"),
            ("GET /v2/r11/x/r1/x", "r11"),
            ("GET /v1/r1", ""),
            (&repeated, "r2"),
        ],
    );
}

#[test]
fn routes_that_a_log_cannot_tell_apart_keep_one_key() {
    let build_with_tenants = |count| {
        let tenants = (0..count).map(|n| json!({"hosts": [format!("t{n}.test")]}));
        let named =
            ["orders", "shop"].map(|name| json!({"name": name, "paths": [format!("/{name}")]}));
        build(tenants.chain(named).collect())
    };
    let mut former = build_with_tenants(6);
    let orders = attribute(&mut former, "GET /orders/1").unwrap();
    let mut table = build_with_tenants(7);
    table.inherit_from(former);

    let label = find_label(&table, orders.key, Some("orders")).unwrap();
    assert!(label.is_ambiguous);
    assert!(!label.is_certain);
    let global = find_label(&table, orders.key, None).unwrap();
    assert!(global.is_certain);
    assert_eq!(global.name, "orders or 7 others");
    assert_eq!(find_label(&table, orders.key, Some("shop")), None);
    assert_eq!(attribute(&mut table, "GET /orders/2"), Some(orders));
    assert!(!orders.is_tentative);
    assert!(attribute(&mut table, "GET /x").unwrap().is_tentative);
}

#[test]
fn the_key_of_an_unnamed_route_does_not_depend_on_its_id() {
    let one = build(json!([{"id": "1", "paths": ["/a"]}]));
    let other = build(json!([{"id": "2", "paths": ["/a"], "hosts": {}, "methods": []}]));
    assert_eq!(
        one.find_by_label("1").unwrap(),
        other.find_by_label("2").unwrap()
    );
}

#[test]
fn a_plugin_selects_the_routes_on_which_it_runs() {
    let route = |name: &str| json!({"name": name, "paths": [format!("/{name}")]});
    let (table, mut selection) = select_plugin(&[
        json!({
            "consumers": [{"username": "ann"}],
            "services": [
                {"name": "on", "routes": [route("served")]},
                {"name": "off", "enabled": false, "routes": [route("unserved")]},
            ],
            "routes": (["own", "partial", "disabled", "tcp", "global"].map(route)),
            "plugins": [
                {"name": "mine", "service": "on"},
                {"name": "mine", "service": "off"},
                {"name": "mine", "route": "own"},
                {"name": "mine", "route": "partial", "consumer": "ann"},
                {"name": "mine", "route": "disabled", "enabled": false},
                {"name": "mine", "route": "tcp", "protocols": ["tcp"]},
                {"name": "other"},
            ],
        }),
        json!({"routes": [{"name": "global", "paths": ["/b"]}], "plugins": [{"name": "mine"}]}),
    ]);
    let set = selection.update(&table, &BTreeSet::new());
    let labels: BTreeSet<_> = set
        .members
        .values()
        .map(|label| (&*label.name, label.is_certain))
        .collect();
    assert_eq!(
        labels,
        [
            ("global", true),
            ("own", true),
            ("partial", false),
            ("served", true)
        ]
        .into()
    );
    assert_eq!(set.route_count, 4);

    let own = table.find_by_label("own").unwrap();
    assert!(!selection.update(&table, &[own].into()).members[&own].is_certain);
}

#[test]
fn a_connection_counts_for_the_stream_routes_of_its_port() {
    let (table, mut selection) = select_plugin(&[json!({"routes": [
        {"name": "db", "protocols": ["tcp"], "destinations": [{"port": 1}],
            "plugins": [{"name": "mine"}]},
        {"name": "dns", "protocols": ["udp"], "destinations": [{"port": 2}]},
        {"name": "web", "paths": ["/"]},
    ]})]);
    let set = selection.update(&table, &BTreeSet::new());
    assert_eq!((set.route_count, set.stream_route_count), (1, 1));
    for (port, expected) in [
        (Some(1), Some(("db", true))),
        (Some(2), None),
        (None, Some(("db or dns", false))),
    ] {
        let label = set.members.get(&table.attribute_connection(port).unwrap());
        assert_eq!(
            label.map(|label| (&*label.name, label.is_certain)),
            expected
        );
    }
}

#[test]
fn a_route_speaks_grpc_if_its_service_does() {
    for protocol in ["grpc", "http"] {
        let routes = json!([{"name": "r", "paths": ["/"]}]);
        let service = json!({"name": "s", "url": format!("{protocol}://a.test"), "routes": routes});
        let table = read(
            &open(&[json!({"services": [service]})]),
            Router::Traditional,
        );
        let label = find_label(&table, table.find_by_label("r").unwrap(), None).unwrap();
        assert_eq!(label.protocol.as_str(), protocol);
    }
}

#[test]
fn too_many_candidates_count_for_no_route() {
    let tenants = (0..100)
        .map(|n| json!({"priority": n, "expression": format!(r#"http.host == "t{n}.test""#)}));
    let routes: Value = tenants.chain([json!({"paths": ["/other"]})]).collect();
    let mut table = read(
        &open(&[json!({"routes": routes})]),
        Router::Expressions(Calculation::ByPath),
    );
    let logged = LoggedRequest {
        target: b"/",
        ..LoggedRequest::default()
    };
    assert_eq!(table.attribute(&logged), Err(Miss::TooManyRoutes));
    assert_eq!(table.take_crowded_keys().len(), 100);
    assert!(attribute(&mut table, "GET / t7.test").is_some());
    assert!(table.take_crowded_keys().is_empty());
}

#[test]
fn a_route_for_all_paths_names_no_segment() {
    let table = build(json!([{"paths": ["/", "/services/shop", "~/(tags|labels)"]}]));
    assert!(table.names_segment(b"/services/shop/1", "services"));
    assert!(table.names_segment(b"/tags?a", "tags"));
    assert!(!table.names_segment(b"/services", "services"));
    assert!(!table.names_segment(b"/routes", "routes"));
}

#[test]
fn a_changed_pattern_does_not_inherit_the_former_one() {
    let build_with = |pattern: &str| {
        build(json!([
            {"name": "kept", "paths": [r"~/kept/\d+$"]},
            {"name": "changed", "paths": [pattern]},
            {"name": "rest", "paths": ["/"]},
        ]))
    };
    let mut former = build_with(r"~/a/\d+$");
    for request in ["GET /kept/1", "GET /a/1"] {
        attribute(&mut former, request).unwrap();
    }
    let mut table = build_with("~/a/[a-z]+$");
    table.inherit_from(former);
    assert_routes(
        table,
        &[
            ("GET /kept/1", "kept"),
            ("GET /a/x", "changed"),
            ("GET /a/1", "rest"),
        ],
    );
}

proptest! {
    #[test]
    fn the_longest_prefix_of_a_path_wins(
        prefixes in prop::collection::btree_set("(/[ab]{1,2}){0,4}/a?", 1..40),
        path in "(/[ab]{1,2}){1,6}",
    ) {
        let routes = prefixes.iter().map(|prefix| json!({"name": prefix, "paths": [prefix]}));
        let mut table = build(routes.collect());
        let found = attribute(&mut table, &format!("GET {path}?/a")).map(|found| found.key);
        let longest = prefixes.iter().rfind(|prefix| path.starts_with(*prefix));
        prop_assert_eq!(found, longest.map(|prefix| table.find_by_label(prefix).unwrap()));
    }
}

#[test]
fn a_conditional_configuration_affects_only_some_requests() {
    for (condition, is_certain) in [(json!("a == 1"), false), (Value::Null, true)] {
        let (table, mut selection) = select_plugin(&[json!({
            "routes": [{"name": "a", "paths": ["/a"]}],
            "plugins": [{"name": "mine", "condition": condition}],
        })]);
        let set = selection.update(&table, &BTreeSet::new());
        assert_eq!(set.members.values().next().unwrap().is_certain, is_certain);
    }
}
