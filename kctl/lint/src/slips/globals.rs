//! Finds reads of global variables that nothing sets.

use std::collections::BTreeMap;

use kctl_package::lua::{Access, Kind, Node, NodeId, Program};
use kctl_shared::codes::Code;

use super::Facts;
use super::flow::{Flow, Value};
use super::spelling::find_closest;
use crate::job::RawFinding;

/// Globals that exist only sometimes: LuaSocket's `ltn12`, a placeholder, globals of other
/// versions of Lua or Kong, and the usual switch for tests.
const MAY_BE_NIL: [&str; 8] = [
    "ltn12",
    "_",
    "_ENV",
    "arg",
    "bit32",
    "utf8",
    "dns_client",
    "_TEST",
];

/// The linter reports these usual names of locals even if the code tests for them first.
const USUAL_LOCALS: [&str; 8] = [
    "err", "ok", "res", "body", "token", "conf", "config", "self",
];

/// How a file uses one global. All but `count` describe the first use.
struct Usage<'n, 'a> {
    node: &'n Node<'a>,
    /// The last local variable that is visible there.
    scope: Option<NodeId>,
    access: Access,
    count: usize,
}

/// Reports each undefined global among the nodes of one file, at its first read.
pub fn check_file<'a>(
    program: &Program<'a>,
    flow: &Flow<'a>,
    facts: &Facts,
    nodes: &[Node<'a>],
) -> Vec<RawFinding> {
    let mut locals = Vec::new();
    let mut usages = BTreeMap::new();
    for node in nodes {
        match node.kind {
            Kind::Local { name, .. } => locals.push(name),
            Kind::Global {
                name,
                scope,
                access,
                ..
            } => {
                let first = Usage {
                    node,
                    scope,
                    access,
                    count: 0,
                };
                usages.entry(name).or_insert(first).count += 1;
            }
            // Any name may be defined in such a file, so report none.
            _ if changes_environment(program, flow, node) => return Vec::new(),
            _ => {}
        }
    }

    let mut findings = Vec::new();
    for (name, usage) in usages {
        if facts.globals.contains(name)
            || MAY_BE_NIL.contains(&name)
            || flow.is_assigned(Value::GLOBALS, name)
        {
            continue;
        }
        let Usage {
            node,
            scope,
            access,
            count,
        } = usage;
        let is_usual_local = USUAL_LOCALS.contains(&name);
        let visible = program.list_locals(scope).map(|(_, name)| name);
        let hint = match find_closest(
            name,
            visible.chain(facts.globals.iter().map(String::as_str)),
        ) {
            Some(meant) => format!("; did you mean {meant}?"),
            // `type(x)` and `x = x or 1` expect that the global may be missing.
            None if access == Access::Probe && !is_usual_local => continue,
            // A switch for tests, such as `_UNIT_TEST`.
            None if access == Access::Test && name.starts_with('_') => continue,
            None if locals.contains(&name) => {
                "; the local of that name is not in scope here".to_owned()
            }
            // `if tracer then tracer.start() end` expects that the global may be missing.
            None if access == Access::Test && count > 1 && !is_usual_local => continue,
            None => String::new(),
        };
        let message = format!("{name} is not defined{hint}");
        findings.push(RawFinding::at_line(
            Code::GLOBAL_UNDEFINED,
            node.file,
            node.line,
            message,
        ));
    }
    findings.sort_by_key(|finding| finding.line);
    findings
}

/// Whether the node is a call after which the file has globals that the linter does not know.
fn changes_environment(program: &Program<'_>, flow: &Flow<'_>, node: &Node<'_>) -> bool {
    let Kind::Call {
        function,
        arguments,
    } = &node.kind
    else {
        return false;
    };
    match (flow.values(*function), &arguments[..]) {
        ([Value::Library("module" | "setfenv")], _) => true,
        // Penlight's main module defines globals.
        ([Value::Library("require")], &[name]) => program.text(name) == Some("pl"),
        _ => false,
    }
}
