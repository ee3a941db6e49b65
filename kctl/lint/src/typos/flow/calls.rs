//! Follows values through calls, for the linter's analysis of which values an expression may have.
//!
//! `Slot::Node(id)` holds the possible values of one syntax node. A call copies the values of each
//! argument to the slot of its parameter, and yields those of the function's result.

use kctl_package::lua::{NodeId, SyntaxKind};

use super::{CONFIG, Flow, FlowValue, METATABLE, Slot};
use crate::typos::pdk::PHASES;

/// The only module of Kong that is tracked, because it passes the configuration to a callback.
const QUEUE: &str = "kong.tools.queue";

/// The index of the parameter that gets the first argument in [`Flow::call`].
const FROM_FIRST_PARAMETER: usize = 0;
const FROM_SECOND_PARAMETER: usize = 1;

impl<'a> Flow<'a> {
    /// Calls each function that the node `function` may be, and joins their results.
    pub(super) fn evaluate_call(
        &mut self,
        function: NodeId,
        arguments: &[NodeId],
    ) -> Vec<FlowValue<'a>> {
        self.follow(Slot::Node(function), |flow, function| match function {
            // A global of Lua or Kong, such as `ngx.timer.at`.
            FlowValue::Library(path) => flow.call_library(path, arguments),
            _ => flow.call(function, FROM_FIRST_PARAMETER, arguments),
        })
    }

    /// Calls each phase of the table that handler.lua returns, as Kong does.
    pub(super) fn call_all_phases(&mut self, handler_result: NodeId) {
        for handler in self.read(Slot::Node(handler_result)) {
            for phase in PHASES {
                self.call_phase(handler, phase, phase);
            }
        }
    }

    /// Passes the arguments of `phase` to the handler's function `name`. The two differ only if
    /// the plugin has misspelt the phase.
    pub(super) fn call_phase(&mut self, handler: FlowValue<'a>, name: &'a str, phase: &str) {
        let config = match phase {
            "init_worker" => None,
            "configure" => Some(FlowValue::ConfigList),
            // The whole configuration: `CONFIG` is the root of paths such as `config.redis`.
            _ => Some(FlowValue::Config(CONFIG)),
        };
        for function in self.read_member(handler, name) {
            let Some((parameters, _)) = self.find_signature(function) else {
                continue;
            };
            // Kong calls `handler:access(config)`, so the handler itself is the first argument.
            let arguments = [handler].into_iter().chain(config);
            for (&parameter, value) in parameters.iter().zip(arguments) {
                self.write(Slot::Node(parameter), &[value]);
            }
        }
    }

    /// Passes the arguments to the parameters from `first_parameter` on, and returns the result.
    fn call(
        &mut self,
        function: FlowValue<'a>,
        first_parameter: usize,
        arguments: &[NodeId],
    ) -> Vec<FlowValue<'a>> {
        let Some((parameters, result)) = self.find_signature(function) else {
            return self.result_of_unknown_code();
        };
        for (&parameter, &argument) in parameters.iter().skip(first_parameter).zip(arguments) {
            self.copy(argument, Slot::Node(parameter));
        }
        self.read(Slot::Node(result))
    }

    /// The result of a call that the linter cannot follow. It carries the node of that call, the
    /// `current` one, so that the results of two calls stay distinct.
    fn result_of_unknown_code(&self) -> Vec<FlowValue<'a>> {
        vec![FlowValue::Foreign(self.current)]
    }

    /// The parameters and the result of one of the plugin's functions.
    pub fn find_signature(&self, function: FlowValue<'a>) -> Option<(&'a [NodeId], NodeId)> {
        if let FlowValue::Function(node) = function
            && let SyntaxKind::Function { parameters, result } = self.program.kind(node)
        {
            return Some((parameters, *result));
        }
        None
    }

    /// Imitates the functions of Lua and Kong whose result is known.
    fn call_library(&mut self, path: &str, arguments: &[NodeId]) -> Vec<FlowValue<'a>> {
        match (path, arguments) {
            ("require", &[name]) if self.program.text(name) == Some(QUEUE) => {
                vec![FlowValue::Library(QUEUE)]
            }
            ("require", &[name]) => match self.find_module(name) {
                Some(module) => self.read(Slot::Node(module)),
                None => self.result_of_unknown_code(),
            },
            ("assert", &[value, ..]) => self.read(Slot::Node(value)),
            ("setmetatable", &[table, metatable]) => {
                self.assign_member(table, METATABLE, metatable);
                self.read(Slot::Node(table))
            }
            _ => {
                self.imitate_side_effects(path, arguments);
                self.result_of_unknown_code()
            }
        }
    }

    /// Imitates the functions of Lua and Kong that store their arguments or pass them on.
    fn imitate_side_effects(&mut self, path: &str, arguments: &[NodeId]) {
        if let ("rawset", &[table, key, value]) = (path, arguments)
            && let Some(name) = self.program.text(key)
        {
            self.assign_member(table, name, value);
        }

        // Each of these functions passes the arguments `rest` on to `callback`.
        let (callback, rest) = match (path, arguments) {
            ("pcall", [callback, rest @ ..])
            | ("xpcall", [callback, _, rest @ ..])
            | ("ngx.timer.at" | "ngx.timer.every", [_, callback, rest @ ..])
            // `kong.cache:get(key, options, callback, rest…)`; the cache itself comes first.
            | ("kong.cache.get", [_, _, _, callback, rest @ ..])
            // `Queue.enqueue(queue_conf, callback, config, entry)`
            | ("kong.tools.queue.enqueue", [_, callback, rest @ .., _]) => (callback, rest),
            _ => return,
        };
        // A timer calls `callback(premature, rest…)`.
        let first_parameter = if path.starts_with("ngx.timer.") {
            FROM_SECOND_PARAMETER
        } else {
            FROM_FIRST_PARAMETER
        };
        self.follow(Slot::Node(*callback), |flow, function| {
            flow.call(function, first_parameter, rest)
        });
    }

    /// The node with the result of the module that the argument `name` of `require` names.
    fn find_module(&self, name: NodeId) -> Option<NodeId> {
        let module = match self.program.kind(name) {
            SyntaxKind::Text(module) => module.replace('/', "."),
            // As in `"kong.plugins." .. name .. ".access"`. All parts before the last are assumed
            // to give the prefix of the plugin's own modules.
            SyntaxKind::Concat(parts) => {
                let end = self.program.text(*parts.last()?)?;
                format!("{}{}", self.module_prefix, end.trim_start_matches('.'))
            }
            _ => return None,
        };
        self.modules.get(&module).copied()
    }
}
