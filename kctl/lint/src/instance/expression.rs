//! Evaluates Lua expressions without running them, as far as module names need it.
//!
//! A [`Value`] is a concatenation of [`Piece`]s. After `local name = "acl"`, the expression
//! `"kong.plugins." .. name .. suffix()` has two literals and one unknown piece. A literal knows
//! its place in the source, so that it can be edited.
//!
//! It understands strings, `..`, `format`, variables, fields of constant tables, and values that
//! are derived from `...`. A variable has the value of the nearest assignment above.
//!
//! Lua passes a file its own module name as `...`. A name that is derived from `...` changes by
//! itself when [`super::rename`] moves the file, and so needs no edit.
//!
//! A [`Chunk`] is a parsed file, with its syntax nodes in one list. Operands come before their
//! operation, so one pass evaluates them all.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use kctl_package::lua::{Form, NodeId, Program, SyntaxKind};

use super::chunk::{Chunk, Place, file_of};

/// Limit for hostile sources, which can double a value with each line.
const MAX_PIECES: usize = 32;
/// Longer literals count as unknown, which bounds the work. No module's name is that long.
const MAX_LITERAL_BYTES: usize = 1024;
/// Kong's own wrapper of `require`. A field of this name in any table counts as that function.
const KONG_LOADER: &str = "load_module_if_exists";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Piece<'a> {
    /// A string literal and its position in the source. The position is `None` if the literal
    /// contains escapes.
    Literal(&'a str, Option<Place>),
    /// Derived from `...`, the name under which Lua loaded the file.
    FromModuleName,
    /// A table built by the file at this index of `chunks`. All tables of a file count as one.
    Table(usize),
    /// `require`, or a wrapper such as `function import(name) return require(name) end`.
    Loader,
    /// The first parameter of a named function, with the node that declares it. If the function
    /// passes it to `require`, the function is a [`Self::Loader`].
    Parameter(NodeId),
    Unknown,
}

/// The pieces that Lua's `..` concatenates.
pub(super) type Value<'a> = Rc<[Piece<'a>]>;

/// The fields of all tables of each file, by file and key.
pub(super) type TableFields<'a> = BTreeMap<(usize, &'a str), Value<'a>>;

/// Joins the literals at the start of a value, and replaces `/` by `.` as in a module name. Also
/// returns the first piece that is no literal, or `None` if the whole value is known.
pub(super) fn split_literal_prefix<'v, 'a>(
    value: &'v [Piece<'a>],
) -> (String, Option<&'v Piece<'a>>) {
    let mut text = String::new();
    for piece in value {
        match piece {
            Piece::Literal(literal, _) => text += &literal.replace('/', "."),
            other => return (text, Some(other)),
        }
    }
    (text, None)
}

/// The values of all expressions of one file.
pub(super) struct Evaluation<'a, 'f> {
    chunks: &'a [Chunk<'a>],
    file: usize,
    program: &'a Program<'a>,
    fields: &'f TableFields<'a>,
    /// The nodes that declare the first parameter of a named function.
    first_parameters: BTreeSet<NodeId>,
    /// A function with one of these as its first parameter is a loader too.
    parameters_passed_to_loaders: BTreeSet<NodeId>,
    /// The value of each node.
    pub values: Vec<Value<'a>>,
    /// The arguments of loaders that name a module. A forwarded parameter does not count.
    pub modules: Vec<NodeId>,
}

impl<'a, 'f> Evaluation<'a, 'f> {
    pub fn run(chunks: &'a [Chunk<'a>], file: usize, fields: &'f TableFields<'a>) -> Self {
        let program = &chunks[file].program;
        let mut evaluation = Self {
            chunks,
            file,
            program,
            fields,
            first_parameters: find_first_parameters(program),
            parameters_passed_to_loaders: BTreeSet::new(),
            values: Vec::new(),
            modules: Vec::new(),
        };
        let unknown = only(Piece::Unknown);
        for node in 0..program.nodes.len() {
            let value = evaluation.evaluate(node).unwrap_or_else(|| unknown.clone());
            evaluation.values.push(value);
            evaluation.note_loaded_module(node);
        }
        evaluation
    }

    /// Here and below, `None` means that nothing is known of the value.
    fn evaluate(&self, node: NodeId) -> Option<Value<'a>> {
        match *self.program.kind(node) {
            SyntaxKind::Text(ref text) if text.len() <= MAX_LITERAL_BYTES => {
                Some(self.evaluate_literal(node, text))
            }
            SyntaxKind::Concat(ref parts) => self.join(parts),
            SyntaxKind::Varargs if self.is_module_name(node) => Some(only(Piece::FromModuleName)),
            SyntaxKind::Table if self.begins_with_module_name(node) => {
                Some(only(Piece::FromModuleName))
            }
            SyntaxKind::Table => Some(only(Piece::Table(self.file))),
            // `... or "default"` is always `...`, because a required file has a name.
            SyntaxKind::Either(left, _) if self.is(left, Piece::FromModuleName) => {
                Some(only(Piece::FromModuleName))
            }
            SyntaxKind::Parentheses(value) | SyntaxKind::Assignment { value, .. } => {
                Some(self.values[value].clone())
            }
            SyntaxKind::LocalUse { .. } | SyntaxKind::Global { .. } => self.evaluate_variable(node),
            SyntaxKind::Member { table, name, .. } => self.evaluate_member(table, name),
            // `table[key]`
            SyntaxKind::Element { table, .. } => self.evaluate_unknown_operation(&[table]),
            SyntaxKind::Call {
                function,
                ref arguments,
            } => self.evaluate_call(function, arguments),
            SyntaxKind::Function { ref parameters, .. } if self.loads_first_of(parameters) => {
                Some(only(Piece::Loader))
            }
            _ => None,
        }
    }

    fn evaluate_literal(&self, node: NodeId, text: &'a str) -> Value<'a> {
        let file = self.file;
        let start = self.chunks[file].find_start_of_text(node);
        only(Piece::Literal(text, start.map(|byte| Place { file, byte })))
    }

    fn evaluate_member(&self, table: NodeId, name: &'a str) -> Option<Value<'a>> {
        if name == KONG_LOADER {
            return Some(only(Piece::Loader));
        }
        match *self.values[table] {
            [Piece::Table(file)] => self.fields.get(&(file, name)).cloned(),
            _ => self.evaluate_unknown_operation(&[table]),
        }
    }

    /// Whether a function passes its first parameter to a loader. Its body was evaluated already.
    fn loads_first_of(&self, parameters: &[NodeId]) -> bool {
        parameters
            .first()
            .is_some_and(|first| self.parameters_passed_to_loaders.contains(first))
    }

    /// Whether the node's whole value is this piece.
    fn is(&self, node: NodeId, piece: Piece<'a>) -> bool {
        *self.values[node] == [piece]
    }

    /// Whether the node is a `...` outside any function, where it holds the file's module name.
    fn is_module_name(&self, node: NodeId) -> bool {
        self.program.nodes.get(node).is_some_and(|node| {
            matches!(node.kind, SyntaxKind::Varargs) && !node.context.is_in_function
        })
    }

    /// Whether the table's first item is Lua's `...`, as in `local args = {...}`. Unlike operands,
    /// a table's items come after its own node.
    fn begins_with_module_name(&self, table: NodeId) -> bool {
        let first_item = table + 1;
        self.is_module_name(first_item)
    }

    fn join(&self, parts: &[NodeId]) -> Option<Value<'a>> {
        let pieces = parts.iter().flat_map(|part| self.values[*part].iter());
        let value: Value<'a> = pieces.take(MAX_PIECES + 1).cloned().collect();
        (value.len() <= MAX_PIECES).then_some(value)
    }

    fn evaluate_variable(&self, node: NodeId) -> Option<Value<'a>> {
        if self.program.variable_name(node) == Some("require") {
            return Some(only(Piece::Loader));
        }
        // A first parameter that the function has not overwritten.
        if let SyntaxKind::LocalUse {
            local,
            assignment: None,
        } = *self.program.kind(node)
            && self.first_parameters.contains(&local)
        {
            return Some(only(Piece::Parameter(local)));
        }
        let assignment = self.program.last_assignment(node)?;
        Some(self.values[assignment].clone())
    }

    /// Only loaders and `string.format` are understood.
    fn evaluate_call(&self, function: NodeId, arguments: &[NodeId]) -> Option<Value<'a>> {
        let (&first, others) = arguments.split_first()?;
        // `require "constants"` returns a table of that file.
        if self.is(function, Piece::Loader) {
            let (module, unknown_piece) = split_literal_prefix(&self.values[first]);
            if unknown_piece.is_some() {
                return None;
            }
            return Some(only(Piece::Table(file_of(self.chunks, &module)?)));
        }

        // The suffixes also match local aliases, such as `local str_fmt = string.format`.
        let name = self.program.last_name(function).unwrap_or_default();
        let is_format = name.ends_with("format") || name.ends_with("fmt");
        if is_format && let [Piece::Literal(pattern, place)] = *self.values[first] {
            let values = Vec::from_iter(others.iter().map(|other| self.values[*other].clone()));
            let pieces = evaluate_format(pattern, place, &values);
            return (pieces.len() <= MAX_PIECES).then(|| pieces.into());
        }
        self.evaluate_unknown_operation(arguments)
    }

    /// For an operation such as `(...):match("[^.]+$")`, kctl tracks only whether the result
    /// depends on `...`.
    fn evaluate_unknown_operation(&self, operands: &[NodeId]) -> Option<Value<'a>> {
        let is_derived = operands
            .iter()
            .any(|operand| self.values[*operand].contains(&Piece::FromModuleName));
        is_derived.then(|| only(Piece::FromModuleName))
    }

    /// If the node calls a loader, records the module or the parameter that it passes.
    fn note_loaded_module(&mut self, node: NodeId) {
        let Some(module) = self.find_module_argument(node) else {
            return;
        };
        if let [Piece::Parameter(parameter)] = *self.values[module] {
            self.parameters_passed_to_loaders.insert(parameter);
        } else {
            self.modules.push(module);
        }
    }

    /// If the node is a call that loads a module, returns the argument that names the module.
    fn find_module_argument(&self, node: NodeId) -> Option<NodeId> {
        let SyntaxKind::Call {
            function,
            ref arguments,
        } = *self.program.kind(node)
        else {
            return None;
        };
        let name = self.program.last_name(function)?;
        let is_variable = self.program.variable(function).is_some()
            || self.program.dotted_name(function) == Some(("_G", name));
        match (name, &arguments[..]) {
            (KONG_LOADER, &[module, ..]) => Some(module),
            // A field such as `x.require` or `x.pcall` is not Lua's function of that name.
            _ if !is_variable => None,
            ("require", &[module, ..]) => Some(module),
            ("pcall", &[callee, module, ..]) | ("xpcall", &[callee, _, module, ..]) => {
                self.is(callee, Piece::Loader).then_some(module)
            }
            (_, &[module, ..]) if self.is(function, Piece::Loader) => Some(module),
            _ => None,
        }
    }
}

/// A value of one piece.
pub(super) fn only(piece: Piece<'_>) -> Value<'_> {
    Rc::new([piece])
}

/// Finds each `a` of `function f(a)` and `local f = function(a)`. Only these functions can become
/// loaders, because kctl recognizes their calls by the variable `f`.
fn find_first_parameters(program: &Program<'_>) -> BTreeSet<NodeId> {
    let mut first_parameters = BTreeSet::new();
    for node in &program.nodes {
        let SyntaxKind::Assignment {
            target,
            value,
            form,
        } = node.kind
        else {
            continue;
        };
        let is_named = match form {
            // `function f(a)`, but not `function t.f(a)`.
            Form::Definition => program.variable(target).is_some(),
            // `local f = …`
            Form::Single => matches!(program.kind(target), SyntaxKind::Local { .. }),
            Form::Other => false,
        };
        if is_named && let SyntaxKind::Function { parameters, .. } = program.kind(value) {
            first_parameters.extend(parameters.first());
        }
    }
    first_parameters
}

/// Evaluates `string.format(pattern, values…)`. From the first directive other than `%s` on, the
/// result is unknown. `place` is the position of the pattern in the source.
fn evaluate_format<'a>(
    pattern: &'a str,
    place: Option<Place>,
    values: &[Value<'a>],
) -> Vec<Piece<'a>> {
    let mut result = Vec::new();
    let mut offset = 0;
    let mut values = values.iter();
    loop {
        let unread = &pattern[offset..];
        let (text, from_directive) = unread.split_at(unread.find('%').unwrap_or(unread.len()));
        let text_place = place.map(|place| Place {
            byte: place.byte + offset,
            ..place
        });
        result.push(Piece::Literal(text, text_place));
        if from_directive.is_empty() {
            return result;
        }

        let can_substitute = from_directive.starts_with("%s") && result.len() < MAX_PIECES;
        match values.next() {
            Some(value) if can_substitute => result.extend(value.iter().cloned()),
            _ => {
                result.push(Piece::Unknown);
                return result;
            }
        }
        offset += text.len() + "%s".len();
    }
}
