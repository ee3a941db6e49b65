//! Builds requests as JSON from the protobuf descriptors. Most fields of a request are plausible,
//! so that its extreme ones get past the first checks.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kctl_tests::Cluster;
use kctl_tests::random::SeededRng;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Map, Value, json};

use super::{archives, texts};

/// The fields whose values come from earlier answers.
const LEARNED_FIELDS: [&str; 5] = ["id", "digest", "batch", "fingerprint", "token"];
const EXTREME_NUMBERS: [u64; 8] = [
    0,
    599,
    65_536,
    86_400_000,
    u32::MAX as u64 - 1,
    i64::MAX as u64,
    u64::MAX - 1,
    u64::MAX,
];
const PAGES: [&str; 24] = [
    "/",
    "/problems",
    "/history",
    "/history/ID",
    "/history/ID/undo",
    "/history/ID/pause",
    "/nodes",
    "/nodes/NODE",
    "/nodes/NODE/unhold",
    "/plugins",
    "/plugins/PLUGIN",
    "/plugins/PLUGIN/diff",
    "/plugins/PLUGIN/remove",
    "/groups",
    "/audit",
    "/codes/ID",
    "/members",
    "/login",
    "/events",
    "/metrics",
    "/artifacts/ID",
    "/api/v1/audit",
    "/api/v1/operations/ID",
    "/api/v1/nodes/NODE",
];
const PARAMETERS: [&str; 14] = [
    "page", "name", "state", "group", "plugin", "version", "node", "change", "since_ms", "from",
    "to", "token", "form", "reason",
];
/// Keeps a URL and a form below their limits, beyond which a member closes the connection.
const MAX_PARAMETER_CHARS: usize = 600;

pub struct Generator {
    pub rng: SeededRng,
    /// The chance of each field of the present request to be extreme.
    extreme_percent: u64,
    learned: BTreeMap<&'static str, Vec<String>>,
    /// The only address and the only directory that a request may name.
    own_address: String,
    own_directory: String,
    /// Revoking it would end the round.
    own_token: String,
}

impl Generator {
    pub fn new(rng: SeededRng, cluster: &Cluster) -> Self {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        Self {
            rng,
            extreme_percent: 0,
            learned: BTreeMap::new(),
            own_address: text(&cluster.members()[0]["grpc"]),
            own_directory: cluster.temp().join("place").display().to_string(),
            own_token: text(&cluster.json(&["auth", "token", "list"])[0]["id"]),
        }
    }

    /// Remembers the ids and digests in an answer.
    pub fn learn(&mut self, answer: &Value) {
        for name in LEARNED_FIELDS {
            if let Some(text) = answer[name].as_str()
                && text != self.own_token
            {
                let is_operation = name == "id" && answer.get("phase").is_some();
                let kind = if is_operation { "operation" } else { name };
                let known = self.learned.entry(kind).or_default();
                known.retain(|other| other != text);
                known.push(text.to_owned());
            }
        }
        match answer {
            Value::Array(list) => list.iter().rev().for_each(|item| self.learn(item)),
            Value::Object(fields) => fields.values().for_each(|value| self.learn(value)),
            _ => {}
        }
    }

    /// The messages of one call.
    pub fn build_request(&mut self, method: &MethodDescriptor) -> Vec<Value> {
        self.extreme_percent = *self.rng.pick(&[0, 3, 10, 30]);
        match method.name() {
            "Upload" => self.build_upload(&method.input()),
            _ => vec![self.build_message(&method.input())],
        }
    }

    /// Now and then, damages an encoded message or adds millions of items to its list, and says so.
    pub fn maybe_corrupt(&mut self, method: &MethodDescriptor, messages: &mut [Vec<u8>]) -> bool {
        // A damaged address or directory would name another one.
        let names_own = |own: &String| {
            let mut windows = messages[0].windows(own.len());
            windows.any(|window| window == own.as_bytes())
        };
        if self.rng.below(20) > 0 || names_own(&self.own_address) || names_own(&self.own_directory)
        {
            return false;
        }
        let list = method.input().fields().find(FieldDescriptor::is_list);
        match list {
            Some(list) if self.rng.below(10) == 0 => {
                let mut empty_item = Vec::new();
                prost::encoding::bytes::encode(list.number(), &Vec::new(), &mut empty_item);
                messages[0].extend(empty_item.repeat(10_000_000));
            }
            _ => archives::corrupt(&mut self.rng, &mut messages[0]),
        }
        true
    }

    /// The path of a page with its query, and a form to post, which may be empty.
    pub fn build_visit(&mut self) -> (String, String) {
        self.extreme_percent = 30;
        let path = (*self.rng.pick(&PAGES))
            .replace("ID", &self.build_parameter("change"))
            .replace("NODE", &self.build_parameter("node"))
            .replace("PLUGIN", &self.build_parameter("plugin"));
        let query = self.build_parameters();
        let form = match self.rng.below(4) {
            0 => self.build_parameters(),
            _ => String::new(),
        };
        (format!("{path}?{query}"), form)
    }

    fn build_parameters(&mut self) -> String {
        let mut pairs = Vec::new();
        for _ in 0..self.rng.below(4) {
            let name = *self.rng.pick(&PARAMETERS);
            pairs.push(format!("{name}={}", self.build_parameter(name)));
        }
        pairs.join("&")
    }

    fn build_parameter(&mut self, name: &str) -> String {
        let text = match name {
            "page" | "change" | "since_ms" => self.build_number(name).to_string(),
            "from" | "to" => self.build_text("version"),
            _ => self.build_text(name),
        };
        let text = format!("{text:.MAX_PARAMETER_CHARS$}");
        text.bytes().map(|byte| format!("%{byte:02x}")).collect()
    }

    fn build_upload(&mut self, message: &MessageDescriptor) -> Vec<Value> {
        let package = archives::build_package(&mut self.rng);
        let mut artifact = package.to_artifact();
        let kind = message.get_field_by_name("header").unwrap().kind();
        let mut header = self.build_message(kind.as_message().unwrap());
        for (field, value) in [
            ("plugin", json!(package.plugin)),
            ("version", json!(package.version)),
            ("digest", json!(package.digest().to_string())),
            ("size", json!(artifact.len())),
        ] {
            if !self.is_extreme() {
                header[field] = value;
            }
        }
        if self.is_extreme() {
            archives::corrupt(&mut self.rng, &mut artifact);
        }

        let mut messages = vec![json!({"header": header})];
        let chunks = artifact.chunks(1_000);
        messages.extend(chunks.map(|chunk| json!({"chunk": BASE64_STANDARD.encode(chunk)})));
        if self.is_extreme() {
            messages.rotate_left(1);
        }
        messages
    }

    fn is_extreme(&mut self) -> bool {
        self.rng.below(100) < self.extreme_percent
    }

    fn build_message(&mut self, message: &MessageDescriptor) -> Value {
        // These messages are valid only with exactly one field.
        let only_field = match message.name() {
            "Target" => Some(*self.rng.pick(&["all_nodes", "all_nodes", "nodes"])),
            "ChangeStepRequest" => Some(*self.rng.pick(&["installs", "configs", "removals"])),
            _ => None,
        };
        let mut fields = Map::new();
        for field in message.fields() {
            let percent = match only_field {
                Some(name) => 100 * u64::from(name == field.name()),
                None => percent_present(&field),
            };
            if self.rng.below(100) < percent || self.is_extreme() {
                fields.insert(field.name().to_owned(), self.build_field(&field));
            }
        }
        Value::Object(fields)
    }

    fn build_field(&mut self, field: &FieldDescriptor) -> Value {
        let first = self.build_value(field);
        if !field.is_list() {
            return first;
        }
        if !self.is_extreme() {
            return json!([first]);
        }
        let count = *self.rng.pick(&[2, 17, 33, 101, 3_000]);
        let most_copies = (1 << 20) / first.to_string().len();
        let mut list = vec![first; count.min(most_copies)];
        list.push(self.build_value(field));
        Value::Array(list)
    }

    fn build_value(&mut self, field: &FieldDescriptor) -> Value {
        let name = field.name();
        match field.kind() {
            Kind::Message(message) => self.build_message(&message),
            Kind::Bool => json!(!field.supports_presence() || self.rng.below(2) == 0),
            Kind::Uint32 => json!(self.build_number(name).min(u32::MAX.into())),
            Kind::Uint64 => json!(self.build_number(name)),
            Kind::String => json!(self.build_text(classify(field))),
            Kind::Bytes if name == "request" => {
                let (_key, mut signing_request) = kctl_net::tls::new_key().unwrap();
                if self.is_extreme() {
                    archives::corrupt(&mut self.rng, &mut signing_request);
                }
                json!(BASE64_STANDARD.encode(signing_request))
            }
            Kind::Bytes => {
                let is_extreme = self.extreme_percent > 0;
                json!(BASE64_STANDARD.encode(archives::build_archive(&mut self.rng, is_extreme)))
            }
            other => panic!("no values for {other:?} in {}", field.full_name()),
        }
    }

    fn build_number(&mut self, field: &str) -> u64 {
        match field {
            _ if self.is_extreme() => *self.rng.pick(&EXTREME_NUMBERS),
            "expected_nodes" => self.rng.below(2),
            _ => self.rng.below(8),
        }
    }

    fn build_text(&mut self, field: &str) -> String {
        match field {
            "address" => self.own_address.clone(),
            "place" => self.own_directory.clone(),
            _ if self.is_extreme() => texts::build_extreme(&mut self.rng, field),
            // These fields are the most likely to be nested.
            "config" | "value" | "path" | "paths" | "schema"
                if self.extreme_percent > 0 && self.rng.below(3) == 0 =>
            {
                texts::build_extreme(&mut self.rng, field)
            }
            "request_id" => uuid::Uuid::from_u64_pair(0, self.rng.below(5_000)).to_string(),
            "schema" => texts::build_schema(&mut self.rng, false),
            "operation" => self.pick_learned(field),
            "delete" | "tokens" => self.pick_learned("id"),
            "only_digests" => self.pick_learned("digest"),
            _ if LEARNED_FIELDS.contains(&field) => self.pick_learned(field),
            _ => (*self.rng.pick(texts::list_plausible(field))).to_owned(),
        }
    }

    /// Prefers the newest values, such as the id of a running operation.
    fn pick_learned(&mut self, field: &str) -> String {
        let newest = *self.rng.pick(&[3, 30]);
        let age = self.rng.below(newest) as usize;
        let known = self.learned.get(field).into_iter().flatten();
        known.rev().cycle().nth(age).cloned().unwrap_or_default()
    }
}

/// The name under which a field's values are listed. Most fields have their own.
fn classify(field: &FieldDescriptor) -> &str {
    match (field.name(), field.parent_message().name()) {
        ("id", "GetNodeRequest") => "node",
        ("id", "StepInRequest" | "GetOperationRequest") => "operation",
        ("plugin", "PluginConfig" | "ConfigPatch" | "SecretFields") => "configured_plugin",
        (name, _) => name,
    }
}

/// How often a plausible request has the field.
fn percent_present(field: &FieldDescriptor) -> u64 {
    match (field.name(), field.parent_message().name()) {
        ("id", "PluginConfig") | ("plugin" | "version", "ImportRequest") => 5,
        (_, "CertifyRequest") => 90,
        ("configs", "ConfigsRequest") | ("patches" | "schemas" | "secret_fields", _) => 60,
        ("nodes" | "values" | "paths" | "steps" | "installs" | "removals" | "archive", _) => 100,
        ("configs" | "change" | "target" | "step_in" | "id", _) => 100,
        // Without traffic, a check takes its whole time.
        ("policy" | "no_traffic_check" | "allow_downgrade", _) => 90,
        ("place" | "make" | "fingerprint" | "signers" | "libraries" | "origin", _) => 2,
        _ if field.kind() == Kind::String && !field.is_list() => 100,
        _ => 12,
    }
}
