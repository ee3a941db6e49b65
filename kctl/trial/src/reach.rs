//! Finds out whether any request of `kctl plugin try` reached a plugin, and if not, why. Pure.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::{Exchange, PluginPhase, Run};

const NO_HTTP_PHASE: &str =
    "Kong calls none of its phases for HTTP, and kctl opens no TCP, TLS or UDP connection";

pub enum ConfigReach {
    Reached,
    /// No request reached it, which may be intended. The text is a warning.
    Excused(String),
    /// No request reached it, and that fails the trial.
    Missed(Fault),
}

pub fn check(plugin: &PluginName, plan: &RehearsalPlan, run: &Run) -> ConfigReach {
    let name = plugin.as_str();
    let exchanges = Vec::from_iter(run.exchanges.values().flatten());
    if exchanges
        .iter()
        .any(|exchange| has_had_turn(name, exchange))
    {
        return ConfigReach::Reached;
    }
    // If another plugin, such as key-auth, answers a request, kctl repeats it without that plugin.
    // That second exchange is the `bypass`.
    let mut bypasses = exchanges
        .iter()
        .filter_map(|exchange| exchange.bypass.as_deref());
    if let Some(bypass) = bypasses.find(|bypass| has_had_turn(name, &bypass.exchange)) {
        let skipped = Vec::from_iter(bypass.skipped.iter().cloned()).join(", ");
        return ConfigReach::Excused(format!(
            "{name} ran only after kctl had turned off {skipped}; add a --probe that gets through"
        ));
    }
    // The plan covers only configured plugins. kctl configures each, unless it lacks required
    // values.
    let Some(coverage) = plan.coverage.get(plugin) else {
        return ConfigReach::Excused(format!(
            "{name} did not run, because it has required fields; add {name}.FIELD=VALUE"
        ));
    };

    let miss = |reason: &str, hint: &str| {
        let message = format!("{name} did not run, because {reason}");
        ConfigReach::Missed(Fault::new(Code::PLUGIN_NOT_RUN, message).hint(hint))
    };
    if coverage.configurations == 0 {
        return miss(
            "all its configurations are disabled",
            "enable one in the files",
        );
    }
    // A gap says why the planner found no request for a configuration.
    if let Some(gap) = coverage.gaps.first() {
        return miss(
            &gap.reason,
            "add an HTTP route with the plugin to the files",
        );
    }
    let mut last_tries = exchanges.iter().map(|exchange| exchange.bypass_or_self());
    let has_reached_upstream = last_tries.any(|exchange| exchange.upstream.is_some());
    if !has_reached_upstream {
        let reason = match exchanges.iter().find_map(|exchange| exchange.status()) {
            Some(status) => format!("Kong answered {status} before its turn"),
            None => "Kong answered no request".to_owned(),
        };
        return miss(&reason, "add a --probe that reaches it");
    }
    // Some plugins do all their work in `init_worker`.
    let mut calls_outside_requests = run.background.iter();
    if calls_outside_requests.any(|call| call.plugin == name && call.phase != PluginPhase::Load) {
        return ConfigReach::Excused(format!(
            "{name} did not run for any request, because {NO_HTTP_PHASE}"
        ));
    }
    miss(
        NO_HTTP_PHASE,
        "check its protocols and the names of its phases",
    )
}

/// A call alone proves little: Kong also calls `rewrite`, the filters and `log` for a request that
/// it rejects before the plugin's `access`.
fn has_had_turn(plugin: &str, exchange: &Exchange) -> bool {
    let mut calls = exchange.calls.iter().filter(|call| call.plugin == plugin);
    calls.any(|call| {
        exchange.upstream.is_some()
            || call.phase == PluginPhase::Access
            || call.has_answered
            || call.error.is_some()
    })
}

#[cfg(test)]
mod tests {
    use kctl_rehearsal::outputs::Outputs;
    use kctl_rehearsal::run::{Call, ClientResponse, Lines, Message};
    use serde_json::Value;

    use super::super::plan::for_own_route;
    use super::*;

    #[test]
    fn a_filter_on_kongs_own_rejection_does_not_count() {
        let plugins = [PluginName::parse("x").unwrap()];
        let exchange = Exchange {
            answer: ClientResponse::Response {
                status: 426,
                message: Message::default(),
            },
            upstream: None,
            route_id: None,
            calls: vec![Call {
                plugin: "x".into(),
                phase: PluginPhase::HeaderFilter,
                ..Call::default()
            }],
            inputs: Vec::new(),
            lines: Lines::new(),
            outputs: Outputs::default(),
            log: String::new(),
            bypass: None,
        };
        let run = Run {
            exchanges: [(0, vec![exchange])].into(),
            ..Run::default()
        };
        let plan = for_own_route(Value::Null, &plugins, &[]);
        let ConfigReach::Missed(fault) = check(&plugins[0], &plan, &run) else {
            panic!("the trial passes");
        };
        assert_eq!(
            fault.message,
            "x did not run, because Kong answered 426 before its turn"
        );
    }
}
