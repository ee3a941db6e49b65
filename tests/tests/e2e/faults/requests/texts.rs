//! The texts of requests: plausible ones by the name of their field, and extreme ones. None names
//! a host, or a file outside the cluster's directory.

use kctl_tests::random::SeededRng;
use serde_json::{Value, json};

/// The plugin that each round begins with.
pub const PLUGIN: &str = "guard";

/// Around kctl's limit of nesting, and around that of serde_json.
const DEPTHS: [usize; 11] = [2, 20, 31, 32, 61, 62, 63, 64, 120, 127, 3_000];
const DEPTH_BEYOND_ANY_STACK: usize = 100_000;
const LENGTHS: [usize; 8] = [63, 65, 129, 257, 1_001, 5_000, 70_000, 1 << 20];
const ODD_TEXTS: [&str; 30] = [
    "",
    " ",
    "\0",
    "a\nb",
    ".",
    "..",
    "a..b",
    "-1",
    "0",
    "%",
    "0%",
    "101%",
    "1e999",
    "NaN",
    "18446744073709551615",
    "18446744073709551615%",
    "99999999999999999999999",
    "é",
    "😀😀",
    "a\u{202e}b",
    "İß",
    "****",
    "{vault://env/x}",
    "${{ env \"X\" }}",
    "(a*)*\\",
    "<b>\"'&",
    "config.",
    "sha256:",
    "bundled",
    "Mon-Mon 24:00-99:99 +99:00",
];
const ODD_JSON: [&str; 12] = [
    "null",
    "[]",
    "{}",
    "[null]",
    "{\"\":{\"\":null}}",
    "1e308",
    "-0",
    "18446744073709551616",
    "\"\\u0000\"",
    "\"\\ud800\"",
    "\"****\"",
    "{\"a\":1,\"a\":{}}",
];

/// Values that a user could send in a field of this name.
pub fn list_plausible(field: &str) -> &'static [&'static str] {
    match field {
        "plugin" | "plugins" | "name" | "removed_plugins" => &[PLUGIN, PLUGIN, PLUGIN, "other"],
        "configured_plugin" => &[PLUGIN, "cors"],
        "hosts" => &["localhost", "127.0.0.1"],
        "group" => &["", "default"],
        "node" | "nodes" => &["kong-1"],
        "version" => &["", "1.0.0", "1.1.0"],
        "reason" => &["a test"],
        "config" => &[
            "{}",
            r#"{"header":"x-a"}"#,
            r#"{"origins":["a"],"max_age":5}"#,
        ],
        "ordering" => &["", "", "", r#"{"before":{"access":["cors"]}}"#],
        "path" => &[
            "header",
            "header",
            "max_age",
            "origins",
            "config.header",
            "any.a",
        ],
        "paths" => &["config.header", "config.origins.*"],
        "value" | "old" | "new" => &[r#""x-b""#, r#""x-c""#, "7", "null", r#"["a"]"#],
        "protocols" => &["http", "https"],
        "tags" | "prune_tags" | "variable_values" => &["a", "x-a"],
        "kind" => &["service", "route", "consumer", "consumer_group"],
        "action" => &["create", "update", "delete"],
        "accept" => &["4xx", "5xx", "slower", "rehearsal", "harm"],
        "waves" | "max_parallel" => &["100%", "1"],
        "pause_after" => &["each", "canary"],
        "preflight" => &["", "parse", "boot"],
        "on_failure" => &["", "pause", "rollback"],
        "method" => &["", "", "store", "path"],
        "step" => &["", "detach", "disable"],
        "what" => &["hold", "drain", "unhold", "unhold", "unhold", "unhold"],
        "hold" => &["", "", "unhold", "unhold", "hold"],
        "windows" => &["Mon-Sun 00:00-23:59", "Sat 22:00-04:00 +01:00"],
        "config_drift" => &["", "heal", "report"],
        "role" => &["viewer", "operator", "admin", "node", "member"],
        "subject" => &["node/kong-2", "member/9"],
        "request" => &["GET /", "GET /a?b=c"],
        "headers" => &["X-A: b"],
        "architectures" => &["amd64"],
        _ => &[""],
    }
}

/// An extreme value of the kind that a field of this name carries.
pub fn build_extreme(rng: &mut SeededRng, field: &str) -> String {
    match field {
        _ if rng.below(4) == 0 => build_odd_text(rng),
        "config" | "ordering" => {
            let name = rng.pick(&["header", "origins", "any", "before"]);
            format!("{{\"{name}\":{}}}", build_json(rng))
        }
        "value" | "old" | "new" => build_json(rng),
        "schema" => build_schema(rng, true),
        "path" | "paths" => {
            let start = rng.pick(&["a", "any", "config.any", "config.header"]);
            let part = rng.pick(&[".a", ".a", ".*", ".1", "."]);
            format!("{start}{}", part.repeat(pick_depth(rng)))
        }
        // A valid beginning gets further into a parser.
        _ => format!("{}{}", rng.pick(list_plausible(field)), build_odd_text(rng)),
    }
}

pub fn build_odd_text(rng: &mut SeededRng) -> String {
    if rng.below(2) == 0 {
        return (*rng.pick(&ODD_TEXTS)).to_owned();
    }
    let piece = rng.pick(&["a", "0", "1.", "é", "(", "a,", "a-", " "]);
    piece.repeat(rng.pick(&LENGTHS).div_ceil(piece.len()))
}

pub fn pick_depth(rng: &mut SeededRng) -> usize {
    match rng.below(4) {
        0 => DEPTH_BEYOND_ANY_STACK,
        _ => *rng.pick(&DEPTHS),
    }
}

pub fn nest(open: &str, core: &str, close: &str, depth: usize) -> String {
    format!("{}{core}{}", open.repeat(depth), close.repeat(depth))
}

fn build_json(rng: &mut SeededRng) -> String {
    match rng.below(100) {
        0 => format!("\"{}\"", "x".repeat(40 << 20)),
        1 => format!("[{}0]", "0,".repeat(4 << 20)),
        2..10 => format!("[{}0]", "0,".repeat(5_000)),
        10..25 => json!(build_odd_text(rng)).to_string(),
        25..40 => (*rng.pick(&ODD_JSON)).to_owned(),
        40..70 => nest("[", "1", "]", pick_depth(rng)),
        _ => nest("{\"a\":", "1", "}", pick_depth(rng)),
    }
}

/// A schema as Kong's Admin API shows it. Its field `any` takes every value.
pub fn build_schema(rng: &mut SeededRng, is_extreme: bool) -> String {
    let depth = pick_depth(rng);
    let leaf = r#"{"type":"string","default":"d"}"#;
    let mut field = leaf.to_owned();
    let mut aliases = String::new();
    match rng.below(7) {
        _ if !is_extreme => {}
        0 => field = nest(r#"{"type":"array","elements":"#, leaf, "}", depth),
        1 => {
            let open = r#"{"type":"record","required":true,"fields":[{"a":"#;
            field = nest(open, leaf, "}]}", depth / 3);
        }
        2 => field = format!(r#"{{"type":"json","default":{}}}"#, build_json(rng)),
        5 => {
            let items = ["{}"; 1_000].join(",");
            let open = format!(
                r#"{{"type":"array","default":[{items}],"elements":{{"type":"record","fields":[{{"a":"#
            );
            field = nest(&open, leaf, "}]}}", 5);
        }
        3 => {
            let deprecation = json!({"message": format!("please use {}a", "a.".repeat(depth))});
            aliases = json!({"origins": {"deprecation": deprecation}}).to_string();
        }
        4 => aliases = json!({"origins": {"translate_backwards": vec!["a"; depth]}}).to_string(),
        _ => {
            let list = |prefix| {
                Vec::from_iter((0..depth / 5).map(|n| format!(r#"{{"{prefix}{n}":{leaf}}}"#)))
                    .join(",")
            };
            field = format!(
                r#"{{"type":"record","fields":[{}],"shorthand_fields":[{}]}}"#,
                list("new"),
                list("old")
            );
        }
    }
    format!(
        r#"{{"fields":[{{"config":{{"type":"record","shorthand_fields":[{aliases}],"fields":[
        {{"header":{leaf}}},{{"any":{{"type":"json"}}}},{{"a":{field}}}]}}}}]}}"#
    )
}

/// Shortens the long texts and lists of a request, for the message of a failure.
pub fn abridge(value: &Value) -> Value {
    match value {
        Value::String(text) if text.len() > 200 => format!("{text:.160}… ({})", text.len()).into(),
        Value::Array(list) if list.len() > 5 => json!([abridge(&list[0]), "…", list.len()]),
        Value::Array(list) => list.iter().map(abridge).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(k, v)| (k.clone(), abridge(v)))
            .collect(),
        other => other.clone(),
    }
}
