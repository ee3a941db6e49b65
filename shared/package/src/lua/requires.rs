//! Finds a file's calls of `require`, and whether the file can go on without each module.
//!
//! A file tries a module if it requires it in one of Lua's protected calls, `pcall` and `xpcall`.
//!
//! A [`Program`] is the parsed file, as a list of nodes. Each function has one
//! [`SyntaxKind::Result`] node, which serves as its id: every node inside the function has it in
//! `context.result`.

use std::collections::{BTreeMap, BTreeSet};

use super::constants::Constants;
use super::program::{NodeId, Program, SyntaxKind};

/// A call of `require`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Require {
    /// The module, with `.` between its parts; `None` where the code computes the name.
    pub module: Option<String>,
    /// From 1.
    pub line: usize,
    /// The code can go on without the module, for example because it tries it in a `pcall`.
    pub optional: bool,
    /// This call itself is in a `pcall` or `xpcall`.
    is_protected: bool,
    /// In a branch of an `if`, or after `and`.
    pub is_in_branch: bool,
    /// In a function, so loading the file may not reach it.
    pub is_in_function: bool,
}

/// The nodes of one call.
struct RequireCall {
    /// The name `require`.
    function: NodeId,
    module: NodeId,
    /// It has the form `pcall(require, module)`.
    is_passed_to_pcall: bool,
}

/// Returns the first `limit` calls, in the order of the source.
pub(super) fn find(program: &Program<'_>, constants: &Constants, limit: usize) -> Vec<Require> {
    let mut calls: Vec<_> = program
        .nodes
        .iter()
        .filter_map(|node| read_call(program, &node.kind))
        .take(limit)
        .collect();
    // A call's node comes after those of its arguments, but the node of its name comes before them.
    calls.sort_by_key(|call| call.function);

    let protected_functions = find_protected_functions(program);
    let right_operands = RightOperands::find(program);

    let mut requires = Vec::new();
    for call in &calls {
        let node = &program.nodes[call.function];
        let enclosing_function = node.context.result;
        let is_protected =
            call.is_passed_to_pcall || protected_functions.contains(&enclosing_function);
        requires.push(Require {
            module: constants
                .get(call.module)
                .map(|module| module.replace('/', ".")),
            line: node.line,
            // `a or require "b"` can go on without the module, too.
            optional: is_protected || right_operands.of_or.contains(&node.bytes.start),
            is_protected,
            is_in_branch: node.context.is_in_if
                || right_operands.of_and.contains(&node.bytes.start),
            is_in_function: node.context.is_in_function,
        });
    }
    mark_tried_modules(program, &calls, &mut requires);
    requires
}

/// The byte offsets at which `b` begins in each `a or b` and `a and b`. Lua may skip that operand.
#[derive(Default)]
struct RightOperands {
    of_or: BTreeSet<usize>,
    of_and: BTreeSet<usize>,
}

impl RightOperands {
    fn find(program: &Program<'_>) -> Self {
        let mut operands = Self::default();
        for node in &program.nodes {
            match node.kind {
                SyntaxKind::Either(_, right) => {
                    operands.of_or.insert(program.nodes[right].bytes.start)
                }
                SyntaxKind::Both(_, right) => {
                    operands.of_and.insert(program.nodes[right].bytes.start)
                }
                _ => continue,
            };
        }
        operands
    }
}

/// Recognizes `require(m)`, `pcall(require, m)` and `xpcall(require, handler, m)`.
fn read_call(program: &Program<'_>, kind: &SyntaxKind<'_>) -> Option<RequireCall> {
    let SyntaxKind::Call {
        function: callee,
        arguments,
    } = kind
    else {
        return None;
    };
    let (function, module) = match (program.last_name(*callee)?, &arguments[..]) {
        ("require", &[module, ..]) => (*callee, module),
        ("pcall", &[function, module, ..]) => (function, module),
        ("xpcall", &[function, _handler, module, ..]) => (function, module),
        _ => return None,
    };
    // `x.require` is not the global function.
    (program.variable_name(function)? == "require").then_some(RequireCall {
        function,
        module,
        is_passed_to_pcall: function != *callee,
    })
}

/// Finds the ids of the functions that run only in a protected call.
fn find_protected_functions(program: &Program<'_>) -> BTreeSet<NodeId> {
    let mut functions = Vec::new();
    let mut protected_variables = BTreeSet::new();
    let mut called_variables = BTreeSet::new();
    for node in &program.nodes {
        let SyntaxKind::Call {
            function,
            arguments,
        } = &node.kind
        else {
            continue;
        };
        match (program.last_name(*function), &arguments[..]) {
            (Some("pcall" | "xpcall"), &[protected, ..]) => {
                // The argument is either a function literal or a variable that holds one.
                functions.push(protected);
                protected_variables.extend(program.variable(protected));
            }
            _ => called_variables.extend(program.variable(*function)),
        }
    }

    // In `local function try() … end pcall(try)`, `try` counts unless it is also called directly.
    let only_protected = &protected_variables - &called_variables;
    for node in &program.nodes {
        if let SyntaxKind::Assignment { target, value, .. } = node.kind
            && let Some(variable) = program.variable(target)
            && only_protected.contains(&variable)
        {
            functions.push(value);
        }
    }

    functions
        .into_iter()
        .filter_map(|function| match program.kind(function) {
            SyntaxKind::Function { result, .. } => Some(*result),
            _ => None,
        })
        .collect()
}

/// Makes a plain `require` optional if the file tries its module first, as in
/// `if pcall(require, "a") then require "a" end`. `calls` and `requires` have the same order.
fn mark_tried_modules(program: &Program<'_>, calls: &[RequireCall], requires: &mut [Require]) {
    let first_tries = find_first_tries(program, calls, requires);
    for (index, require) in requires.iter_mut().enumerate() {
        if let Some(module) = &require.module
            && let Some(first_try) = first_tries.get(module)
        {
            // A function may run after a try that is further down in the file.
            require.optional |= *first_try < index || require.is_in_function;
        }
    }
}

/// For each module that the file may try: the index in `requires` of the first such call.
fn find_first_tries(
    program: &Program<'_>,
    calls: &[RequireCall],
    requires: &[Require],
) -> BTreeMap<String, usize> {
    let mut first_tries = BTreeMap::new();
    let mut first_computed_try = None;
    for (index, require) in requires.iter().enumerate() {
        if !require.is_protected {
            continue;
        }
        if let Some(module) = &require.module {
            first_tries.entry(module.clone()).or_insert(index);
        } else if first_computed_try.is_none() {
            first_computed_try = Some(index);
        }
    }

    // In `for _, name in ipairs { "a", "b" } do pcall(require, name) end`, the name is computed. So
    // every string of the file counts as tried, except the direct arguments of `require`.
    if let Some(index) = first_computed_try {
        let arguments = BTreeSet::from_iter(calls.iter().map(|call| call.module));
        let others = (0..program.nodes.len()).filter(|node| !arguments.contains(node));
        for text in others.filter_map(|node| program.text(node)) {
            first_tries.entry(text.to_owned()).or_insert(index);
        }
    }
    first_tries
}
