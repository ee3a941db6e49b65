//! Finds the expressions in a package's Lua that name modules or the plugin. [`super::rename`]
//! edits them when `--as` installs a plugin under another name.
//!
//! [`Evaluation`] computes the [`Value`] of each expression: a list of concatenated [`Piece`]s,
//! such as a string literal or an unknown part. A `file` is an index into the parsed files, the
//! [`Chunk`]s.

use std::collections::BTreeSet;

use kctl_package::lua::{Form, NodeId, Program, SyntaxKind};

use super::chunk::Chunk;
use super::expression::{Evaluation, Piece, TableFields, Value, only};

/// An expression with its value.
pub(super) struct Argument<'a> {
    pub value: Value<'a>,
    pub node: NodeId,
}

/// The expressions of one file that may contain the plugin's name.
pub(super) struct Names<'a> {
    /// Arguments of `require`, and of wrappers that pass their first argument to it.
    pub modules: Vec<Argument<'a>>,
    /// Keys of `ngx.shared[…]`.
    pub dicts: Vec<Argument<'a>>,
    /// Values of constants such as `PLUGIN_NAME`, and of the `name` beside a schema's `fields`.
    pub name_constants: Vec<Value<'a>>,
}

/// Reads all files; the result has their order.
pub(super) fn read<'a>(chunks: &'a [Chunk<'a>]) -> Vec<Names<'a>> {
    // The fields come first, because a file may use a constant of another.
    let fields = collect_fields(chunks);
    let mut names_by_file = Vec::new();
    for (file, Chunk { program, .. }) in chunks.iter().enumerate() {
        let Evaluation {
            values, modules, ..
        } = Evaluation::run(chunks, file, &fields);
        let with_value = |node: NodeId| Argument {
            value: values[node].clone(),
            node,
        };
        let dict_keys = find_dict_keys(program);
        names_by_file.push(Names {
            modules: modules.into_iter().map(with_value).collect(),
            dicts: dict_keys.into_iter().map(with_value).collect(),
            name_constants: find_plugin_names(program)
                .into_iter()
                .map(|node| values[node].clone())
                .collect(),
        });
    }
    names_by_file
}

/// `name = value`, which sets a variable or a field.
struct NamedValue<'a> {
    /// `None` for a variable.
    table: Option<NodeId>,
    name: &'a str,
    value: NodeId,
}

fn list_named_values<'a>(program: &Program<'a>) -> impl Iterator<Item = NamedValue<'a>> {
    program.nodes.iter().filter_map(|node| {
        let SyntaxKind::Assignment {
            target,
            value,
            form: Form::Single,
        } = node.kind
        else {
            return None;
        };
        let table = match *program.kind(target) {
            SyntaxKind::Member { table, .. } => Some(table),
            _ => None,
        };
        let name = program.last_name(target)?;
        Some(NamedValue { table, name, value })
    })
}

/// Collects the values of table fields, such as `M.prefix = "x"`, by file and field name. It does
/// not tell a file's tables apart, so a name that the file assigns twice gets an unknown value.
fn collect_fields<'a>(chunks: &'a [Chunk<'a>]) -> TableFields<'a> {
    let mut fields = TableFields::new();
    for (file, chunk) in chunks.iter().enumerate() {
        // This first pass finds the fields, so it has to evaluate each file without them.
        let values = Evaluation::run(chunks, file, &TableFields::new()).values;
        for field in list_named_values(&chunk.program).filter(|named| named.table.is_some()) {
            fields
                .entry((file, field.name))
                .and_modify(|value| *value = only(Piece::Unknown))
                .or_insert_with(|| values[field.value].clone());
        }
    }
    fields
}

/// Finds the `KEY` of each `ngx.shared[KEY]`.
fn find_dict_keys(program: &Program<'_>) -> Vec<NodeId> {
    let mut keys = Vec::new();
    for node in &program.nodes {
        if let SyntaxKind::Element { table, key } = node.kind
            && let Some(key) = key
            && let SyntaxKind::Member {
                table: owner,
                name: "shared",
                ..
            } = *program.kind(table)
            && program.last_name(owner) == Some("ngx")
        {
            keys.push(key);
        }
    }
    keys
}

fn find_plugin_names(program: &Program<'_>) -> Vec<NodeId> {
    // A table with the key `fields` is a Kong schema, so its `name` may be the plugin's.
    let schemas: BTreeSet<NodeId> = list_named_values(program)
        .filter(|named| named.name == "fields")
        .filter_map(|named| named.table)
        .collect();
    let mut names = Vec::new();
    for NamedValue { table, name, value } in list_named_values(program) {
        let is_in_schema = table.is_some_and(|table| schemas.contains(&table));
        if (is_in_schema && name == "name") || is_plugin_name_constant(name) {
            names.push(value);
        }
    }
    names
}

/// Whether a variable or field is named like `PLUGIN_NAME`, `pluginName` or `_NAME`.
fn is_plugin_name_constant(key: &str) -> bool {
    key.replace('_', "").eq_ignore_ascii_case("pluginname") || key.trim_start_matches('_') == "NAME"
}
