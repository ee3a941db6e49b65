//! Invents routes and requests from few words, so that many routes compete for each request.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

// Each text is a list of words.
const METHODS: &str = "GET GET POST POST PUT HEAD PURGE LOCK";
const HOSTS: &str = "a.test a.test b.test x.a.test *.test *.a.test a.*";
const ODD_HOSTS: &str = "a.test a.test:81 a.test:80 *.test:81 *.test A.test";
const PATHS: &str = r"/ / /a /a/ /a/b /a/1 /ab /b /b/a ~/a/\d+ ~/a/[^/]+$ ~/(a|b)/(?<id>\w+) ~/.*";
const ODD_PATHS: &str = "/a /a%2Fb /é ~/a ~/a|/b ~/a/?$ ~/.$ ~/(?i)A/b";
const SENT_HOSTS: &str =
    "a.test a.test a.test b.test b.test x.a.test a.org c.org a.test:81 a.test:80 b.test:81 A.test";
const TARGETS: &str = "/ /a /a/ /a/b /a/b/c /a/1 /a/12 /a/1/b /ab /b /b/a /b/1 /c /c/b";
const ODD_TARGETS: &str = "//a//b /b/../a/1 /a/./b /a/b/.. /%61/1 /a%2fb /b/%2e%2E/a /%C3%A9 /A/b /a;b /a#b /a//../b /a/%2531";

const PREDICATES: [&str; 21] = [
    r#"http.path ^= "/""#,
    r#"http.path ^= "/a""#,
    r#"http.path ^= "/b""#,
    r#"http.path == "/a/b""#,
    r#"http.path != "/a""#,
    r#"http.path =^ "/b""#,
    r#"http.path contains "1""#,
    r#"http.path ~ "/\\d+$""#,
    r#"lower(http.path) ^= "/a/""#,
    r#"http.method == "GET""#,
    r#"http.method == "POST""#,
    r#"http.method != "GET""#,
    r#"http.method == "PURGE""#,
    r#"http.host == "a.test""#,
    r#"http.host != "a.test""#,
    r#"http.host =^ ".test""#,
    r#"http.host ~ "^[ab]\\.""#,
    r#"lower(http.host) == "a.test""#,
    r#"http.headers.x_a == "1""#,
    r#"http.queries.fail == "1""#,
    r#"net.protocol == "https""#,
];

pub struct Generator {
    random: StdRng,
    /// Half of the tables use only common methods, hosts and paths, which a log shows.
    is_ordinary: bool,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            is_ordinary: seed.is_multiple_of(2),
        }
    }

    pub fn invent_routes(&mut self, flavor: &str, version: (u16, u16)) -> Vec<Value> {
        let has_expressions = flavor == "expressions";
        let can_mix_kinds = version >= (3, 7);
        let mut routes = vec![if has_expressions {
            json!({"name": "ready", "expression": r#"http.path == "/ready""#})
        } else {
            json!({"name": "ready", "paths": ["/ready"]})
        }];
        for number in 0..self.random.random_range(3..16) {
            let mut route = if has_expressions && (!can_mix_kinds || self.happens(0.3)) {
                let expression = self.invent_expression(2, version);
                json!({"expression": expression, "priority": self.random.random_range(0..20)})
            } else {
                self.invent_matchers()
            };
            route["name"] = json!(format!("r{number}"));
            if route["snis"].is_null() && self.is_odd(0.15) {
                route["protocols"] = json!([self.pick("http https")]);
            }
            if self.is_odd(0.15) {
                route["plugins"] = json!([self.invent_rewrite()]);
            }
            routes.push(route);
        }
        routes
    }

    fn invent_matchers(&mut self) -> Value {
        let mut route = json!({});
        if self.happens(0.4) {
            route["methods"] = self.pick_list(METHODS);
        }
        if self.happens(0.45) {
            let hosts = if self.is_odd(0.4) { ODD_HOSTS } else { HOSTS };
            route["hosts"] = self.pick_list(hosts);
        }
        if route == json!({}) || self.happens(0.85) {
            let paths = if self.is_odd(0.2) { ODD_PATHS } else { PATHS };
            route["paths"] = self.pick_list(paths);
            route["regex_priority"] = json!(self.random.random_range(0..4));
        }
        if self.is_odd(0.2) {
            route["regex_priority"] = self.pick("-2 -1 100 1024 3000 5000 8192").parse().unwrap();
        }
        if route["hosts"].is_null() && self.is_odd(0.15) {
            route["hosts"] = json!([]);
        }
        for header in ["x-a", "x-b"] {
            if self.is_odd(0.15) {
                route["headers"][header] = json!(["1"]);
            }
        }
        if self.is_odd(0.1) {
            route["snis"] = json!(["a.test"]);
        }
        route
    }

    fn invent_expression(&mut self, depth: u8, version: (u16, u16)) -> String {
        if depth == 0 || self.happens(0.4) {
            return PREDICATES[self.random.random_range(0..PREDICATES.len())].into();
        }
        let left = self.invent_expression(depth - 1, version);
        if version >= (3, 6) && self.happens(0.15) {
            return format!("!({left})");
        }
        let right = self.invent_expression(depth - 1, version);
        let chain = format!("{left} {} {right}", self.pick("&& && ||"));
        if self.is_odd(0.3) {
            chain
        } else {
            format!("({chain})")
        }
    }

    fn invent_rewrite(&mut self) -> Value {
        if self.happens(0.25) {
            let call = self.pick(
                "set_header('Host','b.test') set_header('host','a'..'.test') set_method('PUT')",
            );
            let code = format!("kong.service.request.{call}");
            return json!({"name": "pre-function", "config": {"access": [code]}});
        }
        let mut config = json!({});
        if self.happens(0.7) {
            let header = self.pick("Host:inner host:b.test Host:a.test:81 Host:$('a.org')");
            config["replace"]["headers"] = json!([header]);
        }
        if self.happens(0.5) {
            config["http_method"] = json!(self.pick("GET POST"));
        }
        json!({"name": "request-transformer", "config": config})
    }

    /// A request line and its headers.
    pub fn invent_request(&mut self) -> String {
        let method = self.pick(METHODS);
        let targets = if self.happens(0.2) {
            ODD_TARGETS
        } else {
            TARGETS
        };
        let path = self.pick(targets);
        let query = if self.happens(0.15) { "?fail=1" } else { "" };
        let host = self.pick(SENT_HOSTS);
        let mut head = format!("{method} {path}{query} HTTP/1.0\r\nHost: {host}\r\n");
        for header in ["X-A: 1\r\n", "X-B: 1\r\n"] {
            if self.happens(0.5) {
                head += header;
            }
        }
        head
    }

    fn happens(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability)
    }

    fn is_odd(&mut self, probability: f64) -> bool {
        !self.is_ordinary && self.happens(probability)
    }

    fn pick(&mut self, words: &'static str) -> &'static str {
        let words: Vec<_> = words.split(' ').collect();
        words[self.random.random_range(0..words.len())]
    }

    fn pick_list(&mut self, words: &'static str) -> Value {
        let mut list = vec![self.pick(words)];
        if self.happens(0.3) {
            list.push(self.pick(words));
        }
        list.dedup();
        json!(list)
    }
}
