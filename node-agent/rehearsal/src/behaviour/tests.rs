//! Saves and compares the behaviour of models of a plugin.

mod comparing;
mod saving;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use serde_json::{Value, json};

use super::format::{Arguments, Behaviour, SavedKong};
use super::{
    BehaviourComparison, BehaviourSecrets, Recording, SchemaFields, compare, record, restore_plan,
};
use crate::explore::Variant;
use crate::outputs::Outputs;
use crate::plan::{PlannedRequest, PlannedRoute, RehearsalPlan, RequestOrigin};
use crate::run::{Call, ClientResponse, Exchange, Lines, Message, Run, UpstreamRequest};
use crate::stubs::StubAnswers;

const OLD_KONG: &str = "3.4.2";
const NEW_KONG: &str = "3.9.1";
const KEY: &str = "Open/Sesame";
const VARIANT_PATH: &str = "/variant";

/// Changes what Kong alone would do with a request.
type Plugin<'a> = &'a dyn Fn(&PlannedRequest, &mut Exchange);

/// One route with the plugin `guard`, a probe, and a variant of it.
struct Gateway {
    kong: SavedKong,
    plugins: BTreeSet<PluginName>,
    plan: RehearsalPlan,
    intended: IntendedEffects,
}

impl Gateway {
    fn on(version: &str) -> Self {
        let plugin = PluginName::parse("guard").unwrap();
        let probe = PlannedRequest {
            plugin: plugin.clone(),
            origin: RequestOrigin::Probe,
            head: Probe::parse("/", "", &[], 0).unwrap(),
            body: String::new(),
            is_https: false,
            credentials: Vec::new(),
            stubs: StubAnswers::default(),
            variant: None,
        };
        let mut variant = probe.clone();
        variant.head.path = VARIANT_PATH.into();
        variant.variant = Some(Variant::of(0));
        let route = PlannedRoute {
            label: "pay".into(),
            ..PlannedRoute::default()
        };
        Self {
            kong: SavedKong {
                version: version.into(),
                stand_in: false,
            },
            plugins: [plugin].into(),
            plan: RehearsalPlan {
                document: json!({"plugins": [{"name": "guard", "config": {"key": KEY}}]}),
                routes: [("1".into(), route)].into(),
                requests: vec![probe, variant],
                ..RehearsalPlan::default()
            },
            intended: IntendedEffects::default(),
        }
    }

    fn with_config(config: Value) -> Self {
        let mut gateway = Self::on(OLD_KONG);
        gateway.plan.document["plugins"][0]["config"] = config;
        gateway
    }

    fn collect_secrets(&self) -> BehaviourSecrets {
        let fields = json!({"config.marked[].a": {"encrypted": true}, "config.keys{}": {}});
        let schema: SchemaFields = serde_json::from_value(fields).unwrap();
        let variables = BTreeMap::from([("DECK_TENANT".to_owned(), "from-deck".to_owned())]);
        BehaviourSecrets::collect(
            &self.plan,
            &BTreeMap::from([("guard", Some(&schema))]),
            &variables,
        )
    }

    fn run(&self, plan: &RehearsalPlan, plugin: Plugin<'_>) -> Run {
        let mut run = Run::default();
        for (position, request) in plan.requests.iter().enumerate() {
            let mut exchange = self.proxy(request);
            plugin(request, &mut exchange);
            run.exchanges.insert(position, vec![exchange]);
        }
        run
    }

    fn proxy(&self, request: &PlannedRequest) -> Exchange {
        let message = Message {
            headers: vec![("via".into(), format!("kong/{}", self.kong.version))],
            body: request.stubs.upstream.body.clone().into_bytes(),
        };
        Exchange {
            answer: ClientResponse::Response {
                status: 200,
                message,
            },
            upstream: Some(UpstreamRequest {
                address: "http://pay:80".into(),
                method: request.head.method.clone(),
                path: request.head.path.clone(),
                message: Message {
                    headers: request.head.headers.clone(),
                    body: Vec::new(),
                },
            }),
            route_id: Some("1".into()),
            calls: vec![Call {
                plugin: "guard".into(),
                ..Call::default()
            }],
            inputs: Vec::new(),
            lines: Lines::new(),
            outputs: Outputs::default(),
            log: String::new(),
            bypass: None,
        }
    }

    fn observe<T>(
        &self,
        plan: &RehearsalPlan,
        plugin: Plugin<'_>,
        examine: impl FnOnce(&Recording<'_>) -> T,
    ) -> T {
        examine(&Recording {
            kong: &self.kong,
            plugins: &self.plugins,
            plan,
            secrets: &self.collect_secrets(),
            run: &self.run(plan, plugin),
            control: &self.run(plan, &pass),
        })
    }

    fn save(&self, plugin: Plugin<'_>) -> String {
        let rerun = self.run(&super::add_repeats(&self.plan), plugin);
        let behaviour = self.observe(&self.plan, plugin, |recording| {
            record(recording, &rerun, Arguments::default(), "laptop")
        });
        behaviour.to_yaml().unwrap()
    }

    fn compare(&self, file: &str, plugin: Plugin<'_>) -> BehaviourComparison {
        let behaviour = Behaviour::parse(file).unwrap();
        let restored = restore_plan(&behaviour, &self.plan, &self.collect_secrets()).unwrap();
        self.observe(&restored.plan, plugin, |recording| {
            compare(&restored, recording, self.intended)
        })
    }
}

fn pass(_: &PlannedRequest, _: &mut Exchange) {}

/// A plugin that sends `value` in the header `x-a`.
fn send(value: &str) -> impl Fn(&PlannedRequest, &mut Exchange) {
    move |_, exchange| {
        if let ClientResponse::Response { message, .. } = &mut exchange.answer {
            message.headers.push(("x-a".into(), value.into()));
        }
    }
}

fn exit(status: u16, body: &str) -> impl Fn(&PlannedRequest, &mut Exchange) {
    move |_, exchange| {
        let message = Message {
            headers: Vec::new(),
            body: body.into(),
        };
        exchange.answer = ClientResponse::Response { status, message };
        exchange.upstream = None;
        exchange.calls[0].has_answered = true;
    }
}

fn throw_for_variant(request: &PlannedRequest, exchange: &mut Exchange) {
    if request.head.path == VARIANT_PATH {
        exit(500, "")(request, exchange);
        exchange.calls[0].error = Some("/tmp/kong/plugins/guard/handler.lua:7: gone".into());
    }
}
