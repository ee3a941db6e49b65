//! Finds a phase that expects the configuration in the wrong parameter.
//!
//! Kong calls `handler:access(conf)`. So in `function Handler.access(conf)`, `conf` is the handler,
//! and in `function Handler:access(self, conf)` it is nil.

use kctl_package::lua::{NameUse, NodeId, Program, SyntaxKind};
use kctl_protocol::codes::Code;

use super::LoadFacts;
use super::flow::{CONFIG, ELEMENT, Flow, FlowValue};
use super::pdk::PHASES;
use crate::job::RawFinding;

/// The usual endings of a name for the configuration, as in `plugin_conf`.
const CONFIG_NAMES: [&str; 9] = [
    "conf",
    "confs",
    "config",
    "configs",
    "configuration",
    "cfg",
    "opts",
    "options",
    "settings",
];
const HANDLER_NAMES: [&str; 4] = ["self", "this", "handler", "plugin"];

pub fn check_phases<'a>(
    program: &Program<'a>,
    flow: &Flow<'a>,
    facts: &LoadFacts,
) -> Vec<RawFinding> {
    let mut findings = Vec::new();
    for &handler in flow.list_handlers() {
        // The plugin assigns `handler[key]`, so a loop may wrap each phase and change its
        // arguments.
        if flow.is_assigned(handler, ELEMENT) {
            continue;
        }
        let check = Check {
            program,
            flow,
            facts,
            handler,
        };
        let phases_with_config = PHASES.into_iter().filter(|phase| *phase != "init_worker");
        findings.extend(phases_with_config.filter_map(|phase| check.check_phase(phase)));
    }
    findings
}

struct Check<'a, 'b> {
    program: &'b Program<'a>,
    flow: &'b Flow<'a>,
    facts: &'b LoadFacts,
    handler: FlowValue<'a>,
}

impl<'a> Check<'a, '_> {
    /// A phase with several functions is reported only if all are wrong: one may wrap the others.
    fn check_phase(&self, phase: &'a str) -> Option<RawFinding> {
        let functions = self.flow.list_assigned(self.handler, phase);
        let mut last_finding = None;
        for function in functions {
            last_finding = Some(self.check_function(phase, function)?);
        }
        last_finding
    }

    /// `None` if the function's parameters may be right. With a colon, `self` is the first of them.
    fn check_function(&self, phase: &str, function: FlowValue<'a>) -> Option<RawFinding> {
        let (parameters, _) = self.flow.find_signature(function)?;
        let (parameter, message) = match *parameters {
            // `:access(conf)` is right.
            [_, second, ..] if self.has_config_name(second) => return None,
            // `:access(self, conf)`
            [_, second, third, ..] if self.is_second_self(second, third) => {
                let name = self.name(third);
                let message = format!(
                    "{name} is nil in {phase}, because Kong passes only the handler and the \
                     configuration; write :{phase}({name}), where the colon adds self"
                );
                (third, message)
            }
            // `.access(conf)`
            [first, ..] if self.has_config_name(first) => {
                (first, self.describe_missing_self(phase, first))
            }
            // `.access(c)`, where the body reads `c.timeout`.
            [only] if self.is_read_as_config(only) => {
                (only, self.describe_missing_self(phase, only))
            }
            _ => return None,
        };
        let node = &self.program.nodes[parameter];
        Some(RawFinding::at_line(
            Code::PHASE_PARAMETERS,
            node.file,
            node.line,
            message,
        ))
    }

    /// Whether the `second` parameter is meant for the handler, which the first has got already.
    fn is_second_self(&self, second: NodeId, third: NodeId) -> bool {
        match self.name(second) {
            "self" => true,
            "_" | "_self" | "this" => self.has_config_name(third),
            _ => false,
        }
    }

    fn describe_missing_self(&self, phase: &str, parameter: NodeId) -> String {
        let name = self.name(parameter);
        format!(
            "{name} is the handler in {phase}, not the configuration; \
             write :{phase}({name}) with a colon, or (self, {name})"
        )
    }

    fn name(&self, node: NodeId) -> &'a str {
        self.program.variable_name(node).unwrap_or_default()
    }

    /// A leading `_` marks a parameter as unused.
    fn has_config_name(&self, node: NodeId) -> bool {
        let name = self.name(node).to_lowercase();
        !name.starts_with('_') && CONFIG_NAMES.iter().any(|ending| name.ends_with(ending))
    }

    /// Whether a parameter that gets the handler is mistaken for the configuration: the function
    /// uses it, and the plugin reads a field of the schema from the handler. That read may be in
    /// another function, to which the parameter is passed.
    fn is_read_as_config(&self, parameter: NodeId) -> bool {
        let kinds = || self.program.nodes.iter().map(|node| &node.kind);
        !HANDLER_NAMES.contains(&self.name(parameter))
            && kinds().any(
                |kind| matches!(kind, SyntaxKind::LocalUse { local, .. } if *local == parameter),
            )
            && kinds().any(|kind| self.reads_field_of_handler(kind))
    }

    /// Whether the node reads a field of the schema from the handler, which lacks it.
    fn reads_field_of_handler(&self, kind: &SyntaxKind<'a>) -> bool {
        let SyntaxKind::Member {
            table,
            name,
            access,
            ..
        } = *kind
        else {
            return false;
        };
        let fields = self.facts.fields.get(CONFIG);
        access != NameUse::Write
            && fields.is_some_and(|fields| fields.contains(name))
            && self.flow.values(table).contains(&self.handler)
            // Code that reads `self.field` means the handler.
            && !HANDLER_NAMES.contains(&self.name(table))
            && !self.flow.is_assigned(self.handler, name)
    }
}
