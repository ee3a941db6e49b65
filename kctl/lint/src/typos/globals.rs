//! Finds reads of global variables that nothing sets.

use std::collections::BTreeMap;

use kctl_package::lua::{NameUse, NodeId, Program, SyntaxKind, SyntaxNode};
use kctl_protocol::codes::Code;

use super::LoadFacts;
use super::flow::{Flow, FlowValue};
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
    node: &'n SyntaxNode<'a>,
    /// The last local variable that is visible there.
    scope: Option<NodeId>,
    access: NameUse,
    count: usize,
}

/// Reports each undefined global among the nodes of one file, at its first read.
pub fn check_file<'a>(
    program: &Program<'a>,
    flow: &Flow<'a>,
    facts: &LoadFacts,
    nodes: &[SyntaxNode<'a>],
) -> Vec<RawFinding> {
    if nodes
        .iter()
        .any(|node| changes_environment(program, flow, node))
    {
        // Any name may be defined in such a file.
        return Vec::new();
    }

    let locals = collect_locals(nodes);
    let mut findings = Vec::new();
    for (name, usage) in collect_usages(nodes) {
        if facts.globals.contains(name)
            || MAY_BE_NIL.contains(&name)
            || flow.is_assigned(FlowValue::GLOBALS, name)
        {
            continue;
        }
        let visible_locals = program.list_locals(usage.scope).map(|(_, name)| name);
        let defined_names = visible_locals.chain(facts.globals.iter().map(String::as_str));
        let is_local_elsewhere = locals.contains(&name);
        let similar_name = find_closest(name, defined_names);
        // A similar name suggests a typo, which is reported even if the code expects nil.
        if similar_name.is_none() && expects_nil(name, &usage, is_local_elsewhere) {
            continue;
        }

        let hint = match similar_name {
            Some(meant) => format!("; did you mean {meant}?"),
            None if is_local_elsewhere => {
                "; the local of that name is not in scope here".to_owned()
            }
            None => String::new(),
        };
        let message = format!("{name} is not defined{hint}");
        findings.push(RawFinding::at_line(
            Code::GLOBAL_UNDEFINED,
            usage.node.file,
            usage.node.line,
            message,
        ));
    }
    findings.sort_by_key(|finding| finding.line);
    findings
}

/// The globals that the nodes use, by name.
fn collect_usages<'n, 'a>(nodes: &'n [SyntaxNode<'a>]) -> BTreeMap<&'a str, Usage<'n, 'a>> {
    let mut usages = BTreeMap::new();
    for node in nodes {
        if let SyntaxKind::Global {
            name,
            scope,
            access,
            ..
        } = node.kind
        {
            let first = Usage {
                node,
                scope,
                access,
                count: 0,
            };
            usages.entry(name).or_insert(first).count += 1;
        }
    }
    usages
}

/// The names of all local variables, in any scope.
fn collect_locals<'a>(nodes: &[SyntaxNode<'a>]) -> Vec<&'a str> {
    let mut names = Vec::new();
    for node in nodes {
        if let SyntaxKind::Local { name, .. } = node.kind {
            names.push(name);
        }
    }
    names
}

/// Whether the code expects that the global may be missing, so that reading it is no mistake.
fn expects_nil(name: &str, usage: &Usage<'_, '_>, is_local_elsewhere: bool) -> bool {
    if USUAL_LOCALS.contains(&name) {
        return false;
    }
    match usage.access {
        // `type(x)` or `x = x or 1`.
        NameUse::AllowsNil => true,
        // A switch for tests, as in `if _UNIT_TEST then`.
        NameUse::Test if name.starts_with('_') => true,
        // `if tracer then tracer.start() end`: a test, and then a use. With a local of that name,
        // the code more likely means that local.
        NameUse::Test => usage.count > 1 && !is_local_elsewhere,
        NameUse::Read | NameUse::Write => false,
    }
}

/// Whether the node is a call after which the file has globals that the linter does not know.
fn changes_environment(program: &Program<'_>, flow: &Flow<'_>, node: &SyntaxNode<'_>) -> bool {
    let SyntaxKind::Call {
        function,
        arguments,
    } = &node.kind
    else {
        return false;
    };
    match (flow.values(*function), &arguments[..]) {
        ([FlowValue::Library("module" | "setfenv")], _) => true,
        // Penlight's main module defines globals.
        ([FlowValue::Library("require")], &[name]) => program.text(name) == Some("pl"),
        _ => false,
    }
}
