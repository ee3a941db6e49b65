//! Rehearses plugins that are Rust functions.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_router::matching::draft::DEFAULT_HEADERS;
use serde_json::{Value, json};

use crate::explore::{Explorer, measure};
use crate::outputs::Outputs;
use crate::plan::{PlannedRequest, RehearsalPlan, RequestOrigin, Sample};
use crate::run::{
    Call, ClientResponse, Constant, Exchange, Message, PluginInput, Run, SourceFile,
    UpstreamRequest,
};
use crate::stubs::{StubAnswers, StubReply};

const FILE: &str = "handler.lua";
/// The result of a plugin that lets the request reach the upstream.
pub const PASS: u16 = 0;
pub const HANG: u16 = 1;
/// `key-auth` answers before the plugin runs.
pub const INTERCEPTED: u16 = 2;
pub const THROW: u16 = 3;

/// Returns the status with which it answers.
pub type Plugin = fn(&mut Context<'_>) -> u16;

pub struct Context<'a> {
    pub request: &'a PlannedRequest,
    pub config: &'a Value,
    inputs: Vec<PluginInput>,
    lines: BTreeSet<u32>,
}

impl<'a> Context<'a> {
    pub fn run_line(&mut self, line: u32) {
        self.lines.insert(line);
    }

    pub fn read(&mut self, input: PluginInput) -> &'a PlannedRequest {
        self.inputs.push(input);
        self.request
    }

    pub fn read_header(&mut self, name: &str) -> Option<&'a str> {
        let headers = &self.read(PluginInput::Header(name.into())).head.headers;
        let (_, value) = headers.iter().find(|(other, _)| other == name)?;
        Some(value)
    }

    /// `None` unless the service answers 200.
    pub fn call_service(&mut self) -> Option<&'a StubReply> {
        let reply = self.read(PluginInput::Service).stubs.service.reply();
        reply.filter(|reply| reply.status == 200)
    }

    pub fn read_field(&mut self, reply: &StubReply, name: &str) -> Value {
        self.read(PluginInput::ServiceField(name.into()));
        reply.body.parse::<Value>().unwrap_or_default()[name].clone()
    }
}

/// Gives each configuration a route, a GET and a POST.
pub fn build_plan(configs: &[Value]) -> RehearsalPlan {
    let mut plan = RehearsalPlan::default();
    let mut routes = Vec::new();
    let mut entities = Vec::new();
    for (number, config) in configs.iter().enumerate() {
        let id = format!("r{number}");
        routes.push(json!({"id": id, "paths": [format!("/{id}")]}));
        entities.push(json!({"name": "guard", "route": id, "config": config}));
        let mut get = PlannedRequest {
            plugin: PluginName::parse("guard").unwrap(),
            head: Probe::parse(&format!("/{id}"), "localhost", &[], 0).unwrap(),
            origin: RequestOrigin::Generated(Sample {
                route_id: id,
                consumer_id: None,
                is_spare: false,
                configurations: 1,
            }),
            body: String::new(),
            is_https: false,
            credentials: Vec::new(),
            stubs: StubAnswers::default(),
            variant: None,
        };
        get.head
            .headers
            .extend(DEFAULT_HEADERS.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let mut post = get.clone();
        post.head.method = "POST".into();
        post.head
            .headers
            .push(("content-type".into(), "application/json".into()));
        post.body = r#"{"count":1}"#.into();
        plan.requests.extend([get, post]);
    }
    plan.document = json!({"routes": routes, "plugins": entities});
    plan
}

pub struct Rehearsal {
    pub plan: RehearsalPlan,
    pub hangs: usize,
    pub runs: [Run; 2],
}

impl Rehearsal {
    /// Both releases have the `constants` in line 1, which always runs.
    pub fn of(plan: RehearsalPlan, constants: &[&str], releases: [Plugin; 2]) -> Self {
        let constants = constants.iter().map(|text| Constant {
            text: (*text).to_owned(),
            line: 1,
        });
        let file = SourceFile {
            constants: constants.collect(),
            ..SourceFile::default()
        };
        let mut run = Run::default();
        for request in &plan.requests {
            run.sources.insert(
                request.plugin.to_string(),
                BTreeMap::from([(FILE.to_owned(), file.clone())]),
            );
        }
        Self::continuing(run, plan, releases)
    }

    pub fn continuing(run: Run, plan: RehearsalPlan, releases: [Plugin; 2]) -> Self {
        let mut this = Self {
            plan,
            hangs: 0,
            runs: [run.clone(), run],
        };
        for position in 0..this.plan.requests.len() {
            this.send(position, releases);
        }
        let mut explorer = Explorer::new(&this.plan, &this.runs[0], &this.runs[1]);
        while let Some(position) = explorer.extend(&mut this.plan, &this.runs[0], &this.runs[1]) {
            this.send(position, releases);
            if this.list_statuses(position)[0].is_none() {
                this.hangs += 1;
                explorer.withdraw(&mut this.plan);
            }
        }
        this.plan.note_inputs(this.runs.each_ref());
        this
    }

    fn send(&mut self, position: usize, releases: [Plugin; 2]) {
        let documents = [&self.plan.document, self.plan.document_of_new_side()];
        for ((run, release), document) in self.runs.iter_mut().zip(releases).zip(documents) {
            let exchange = serve(document, &self.plan.requests[position], release);
            run.exchanges.insert(position, vec![exchange]);
        }
    }

    fn list_statuses(&self, position: usize) -> [Option<u16>; 2] {
        self.runs
            .each_ref()
            .map(|run| run.exchanges_of(position)[0].status())
    }

    pub fn list_variants(&self) -> Vec<&PlannedRequest> {
        let requests = self.plan.requests.iter();
        requests
            .filter(|request| request.variant.is_some())
            .collect()
    }

    /// The requests whose status has changed, the smallest first.
    pub fn list_differing(&self) -> Vec<&PlannedRequest> {
        let mut differing = Vec::new();
        for (position, request) in self.plan.requests.iter().enumerate() {
            let [former, new] = self.list_statuses(position);
            if former != new {
                differing.push(request);
            }
        }
        differing.sort_by_key(|request| measure(request));
        differing
    }
}

fn serve(document: &Value, request: &PlannedRequest, release: Plugin) -> Exchange {
    let route_id = request
        .sample()
        .map_or("r0", |sample| sample.route_id.as_str());
    let mut entities = document["plugins"].as_array().unwrap().iter();
    let entity = entities.find(|entity| entity["route"] == route_id).unwrap();
    let mut context = Context {
        request,
        config: &entity["config"],
        inputs: Vec::new(),
        lines: BTreeSet::from([1]),
    };
    let result = release(&mut context);
    let (plugin, status) = match result {
        PASS => (request.plugin.as_str(), request.stubs.upstream.status),
        THROW => (request.plugin.as_str(), 500),
        INTERCEPTED => ("key-auth", 401),
        status => (request.plugin.as_str(), status),
    };
    let message = Message {
        headers: vec![("x-request-id".into(), draw_id().to_string())],
        body: Vec::new(),
    };
    Exchange {
        answer: if result == HANG {
            ClientResponse::TimedOut
        } else {
            ClientResponse::Response { status, message }
        },
        upstream: (result == PASS).then(UpstreamRequest::default),
        route_id: Some(route_id.to_owned()),
        calls: vec![Call {
            plugin: plugin.to_owned(),
            has_answered: result != PASS,
            error: (result == THROW).then(|| "boom".into()),
            ..Call::default()
        }],
        inputs: context.inputs,
        lines: BTreeMap::from([(
            plugin.to_owned(),
            BTreeMap::from([(FILE.to_owned(), context.lines)]),
        )]),
        outputs: Outputs::default(),
        log: String::new(),
        bypass: None,
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the explorer must ignore random ids"
)]
fn draw_id() -> u64 {
    rand::random()
}
