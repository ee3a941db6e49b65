//! Scans a file of Lua (a chunk) for the strings that it assigns, the modules that it requires, and
//! its use of risky functions and `ngx.shared`. Packing takes a plugin's name, version and extra
//! modules from this; the linter uses the rest.
//!
//! The chunk is parsed into a flat list of nodes, and each `read_…` function recognizes one
//! pattern at a node. A constant is a string literal, a variable that holds a constant, or `..`
//! between constants.

use std::collections::BTreeSet;

use super::constants::Constants;
use super::parser::add_file;
use super::program::{Form, NameUse, NodeId, Program, SyntaxKind, SyntaxNode};
use super::requires::{self, Require};
use super::tokens::stream_tokens;

/// How many bytes are scanned. Constants are at the head of a file, and the limit bounds the work
/// on hostile input.
const MAX_SCAN: usize = 256 * 1024;
/// How many tokens are scanned, because each costs the parser about 250 bytes. Only a file with
/// fewer than two bytes per token reaches this limit before [`MAX_SCAN`].
const MAX_TOKENS: usize = MAX_SCAN / 2;
/// How many findings of each kind are kept; a handler has far fewer.
const MAX_FINDINGS: usize = 2048;

/// `{ KEY = … }` or `X.KEY = …` anywhere in a chunk.
#[derive(Debug)]
struct Field {
    key: String,
    /// What is assigned, where that is a constant.
    value: Option<String>,
    /// How many table constructors are around it.
    depth: u16,
    table: NodeId,
}

/// A name, or a member of one, that a chunk reads: `loadstring`, `os.exit`, or the NAME of
/// `ngx.shared.NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GlobalRead {
    pub name: String,
    /// From 1.
    pub line: usize,
}

/// What the scanner found in one file.
#[derive(Debug, Default)]
pub struct Scan {
    fields: Vec<Field>,
    /// Every call of `require`.
    pub requires: Vec<Require>,
    /// Every use of one of [`WATCHED_FUNCTIONS`] that is not a field of something else.
    pub mentions: Vec<GlobalRead>,
    /// Every use of `ngx.shared.NAME` in which the name is a constant.
    pub dicts: Vec<GlobalRead>,
    /// The modules that the chunk puts into `package.loaded` or `package.preload`.
    pub defined_modules: Vec<String>,
}

/// Functions that a reviewer of the code may want to know about: members of libraries, and global
/// functions.
const WATCHED_FUNCTIONS: &[&str] = &[
    "os.exit",
    "os.execute",
    "os.remove",
    "os.rename",
    "io.popen",
    "io.open",
    "io.lines",
    "package.loadlib",
    "string.dump",
    "loadstring",
    "load",
    "loadfile",
    "dofile",
];

/// The beginning of a chunk that is within [`MAX_SCAN`] and [`MAX_TOKENS`].
fn cut_to_limits(source: &[u8]) -> &[u8] {
    // A token has at least one byte, so a short chunk needs no count.
    if source.len() <= MAX_TOKENS {
        return source;
    }
    let head = &source[..source.len().min(MAX_SCAN)];
    match stream_tokens(head).nth(MAX_TOKENS) {
        Some((_, first_excess)) => &head[..first_excess.bytes.start],
        None => head,
    }
}

impl Scan {
    /// Scans a chunk. Accepts any bytes.
    pub fn of(source: &[u8]) -> Self {
        let mut program = Program::default();
        let no_file_name = "";
        add_file(&mut program, no_file_name, cut_to_limits(source));
        let constants = Constants::of(&program);
        let shared = find_ngx_shared(&program);
        Self {
            fields: collect(&program, |node| read_field(&program, &constants, node)),
            requires: requires::find(&program, &constants, MAX_FINDINGS),
            mentions: collect(&program, |node| read_mention(&program, node)),
            dicts: collect(&program, |node| {
                read_dict(&program, &constants, &shared, node)
            }),
            defined_modules: collect(&program, |node| read_defined_module(&program, node)),
        }
    }

    /// Scans a chunk only for its calls of `require`. One without that word needs no parsing.
    pub(crate) fn of_requires(source: &[u8]) -> Self {
        match memchr::memmem::find(source, b"require") {
            Some(_) => Self::of(source),
            None => Self::default(),
        }
    }

    /// Constant arguments of `require`.
    pub fn modules(&self) -> impl Iterator<Item = &str> {
        self.requires.iter().filter_map(|r| r.module.as_deref())
    }

    /// The least nested constant that is assigned to `key` as a field: in a table constructor, or
    /// as a member of something.
    pub fn field(&self, key: &str) -> Option<&str> {
        self.fields
            .iter()
            .filter(|field| field.key == key && field.value.is_some())
            .min_by_key(|field| field.depth)?
            .value
            .as_deref()
    }

    /// Finds `auth` in `{ name = "auth", fields = … }`, unless that table is nested in another.
    pub(crate) fn schema_name(&self) -> Option<&str> {
        let outermost = || self.fields.iter().filter(|field| field.depth == 1);
        let schemas: BTreeSet<NodeId> = outermost()
            .filter(|field| field.key == "fields")
            .map(|field| field.table)
            .collect();
        outermost()
            .filter(|field| field.key == "name" && schemas.contains(&field.table))
            .find_map(|field| field.value.as_deref())
    }
}

fn collect<T>(program: &Program<'_>, read: impl Fn(NodeId) -> Option<T>) -> Vec<T> {
    (0..program.nodes.len())
        .filter_map(read)
        .take(MAX_FINDINGS)
        .collect()
}

/// Splits `table.key` or `table[constant]` into the table and the key.
fn split_member<'a>(
    program: &Program<'a>,
    constants: &'a Constants,
    node: NodeId,
) -> Option<(NodeId, &'a str)> {
    match *program.kind(node) {
        SyntaxKind::Member { table, name, .. } => Some((table, name)),
        SyntaxKind::Element { table, key } => Some((table, constants.get(key?)?)),
        _ => None,
    }
}

/// Recognizes `X.KEY = …` with a single target. The parser records `{ KEY = … }` in that form too.
fn read_field(program: &Program<'_>, constants: &Constants, node: NodeId) -> Option<Field> {
    let SyntaxNode { kind, context, .. } = &program.nodes[node];
    let SyntaxKind::Assignment {
        target,
        value,
        form: Form::Single,
    } = *kind
    else {
        return None;
    };
    let (table, key) = split_member(program, constants, target)?;
    Some(Field {
        key: key.to_owned(),
        value: constants.get(value).map(str::to_owned),
        depth: context.table_depth,
        table,
    })
}

/// The NAME of `package.loaded[NAME] = …` or `package.preload[NAME] = …`.
fn read_defined_module(program: &Program<'_>, node: NodeId) -> Option<String> {
    let SyntaxKind::Assignment { target, value, .. } = *program.kind(node) else {
        return None;
    };
    let SyntaxKind::Member { table, name, .. } = *program.kind(target) else {
        return None;
    };
    match (program.dotted_name(table)?, program.kind(value)) {
        // `nil` only makes Lua load the module again.
        (_, SyntaxKind::Nil) => None,
        (("package", "loaded" | "preload"), _) => Some(name.replace('/', ".")),
        _ => None,
    }
}

/// Recognizes a use of one of the [`WATCHED_FUNCTIONS`].
fn read_mention(program: &Program<'_>, node: NodeId) -> Option<GlobalRead> {
    let name = match *program.kind(node) {
        SyntaxKind::Global { name, access, .. } if access != NameUse::Write => name.to_owned(),
        _ => match program.dotted_name(node)? {
            ("_G", name) => name.to_owned(),
            (library, member) => format!("{library}.{member}"),
        },
    };
    let line = program.nodes[node].line;
    WATCHED_FUNCTIONS
        .contains(&name.as_str())
        .then_some(GlobalRead { name, line })
}

/// Finds the nodes whose value is `ngx.shared`, also through variables.
fn find_ngx_shared(program: &Program<'_>) -> BTreeSet<NodeId> {
    let mut shared = BTreeSet::new();
    for node in 0..program.nodes.len() {
        // A node comes after the one that it takes its value from, so one pass is enough.
        let is_alias = value_origin(program, node).is_some_and(|origin| shared.contains(&origin));
        if is_alias || program.dotted_name(node) == Some(("ngx", "shared")) {
            shared.insert(node);
        }
    }
    shared
}

/// The node from which an assignment, an `or` or a variable takes its value.
fn value_origin(program: &Program<'_>, node: NodeId) -> Option<NodeId> {
    match *program.kind(node) {
        SyntaxKind::Assignment { value, .. } => Some(value),
        // As in `ngx.shared or {}`.
        SyntaxKind::Either(left, _fallback) => Some(left),
        _ => program.last_assignment(node),
    }
}

/// Recognizes `ngx.shared.NAME`. `shared` has the nodes whose value is `ngx.shared`.
fn read_dict(
    program: &Program<'_>,
    constants: &Constants,
    shared: &BTreeSet<NodeId>,
    node: NodeId,
) -> Option<GlobalRead> {
    let (table, name) = split_member(program, constants, node)?;
    shared.contains(&table).then(|| GlobalRead {
        name: name.to_owned(),
        line: program.nodes[table].line,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lua::constants::MAX_CONSTANT;

    #[test]
    fn a_version_is_read_only_if_it_is_a_constant_field() {
        for (source, version) in [
            (
                "local H = { PRIORITY = 1000, VERSION = \"1.2.0\" }",
                Some("1.2.0"),
            ),
            (
                "local H = {}\nH.VERSION = '0.1'\nH.PRIORITY = 10\nreturn H",
                Some("0.1"),
            ),
            ("H[\"VERSION\"] = [[2.0]]", Some("2.0")),
            ("return { [\"VERSION\"] = [==[3]==] }", Some("3")),
            (
                "local VERSION = \"1.0\" .. \".2\"\nreturn { VERSION = VERSION }",
                Some("1.0.2"),
            ),
            (
                "-- VERSION = \"0\"\n--[[ H.VERSION = \"0\" ]] H.VERSION = \"1\"",
                Some("1"),
            ),
            ("local s = 'H.VERSION = \"0\"' H.VERSION = \"1\"", Some("1")),
            (
                "local s = \"a\\\"; H.VERSION = '0' --\" H.VERSION = \"1\"",
                Some("1"),
            ),
            ("#!/usr/bin/lua\nH.VERSION = \"1\\0462\"", Some("1.2")),
            (
                "local H = { x = { VERSION = \"9\" }, VERSION = \"1\" }",
                Some("1"),
            ),
            ("H.VERSION = \"1\" .. rev()", None),
            ("H.VERSION = rev or \"1\"", None),
            ("H.VERSION = \"1\" or rev", None),
            ("local VERSION = \"1\"", None),
            (
                "local _, VERSION = \"1\", \"2\" return { VERSION = VERSION }",
                None,
            ),
            ("if H.VERSION == \"1\" then end", None),
            ("H._VERSION = \"1\"", None),
            ("H.VERSION = \"1\n", None),
            ("H.VERSION = 1.0", None),
            ("--[[ never closed\nH.VERSION = \"1\"", None),
        ] {
            assert_eq!(
                Scan::of(source.as_bytes()).field("VERSION"),
                version,
                "{source}"
            );
        }
    }

    #[test]
    fn requires_and_watched_functions_are_found_with_their_lines() {
        let source = r#"
            local require = require
            local a = require "kong.plugins.x.a"
            local b = require("kong/plugins/x/b").new()
            local name = "x"
            local c = require("kong.plugins." .. name .. ".c")
            local ok, d = pcall(require, "resty.d")
            local ok, e = pcall(function() return require("resty.e") end)
            local f = require("resty." .. conf.f)
            local g = loader.require("none")
            os.exit(1) ngx.os.exit() local t = { load = 1 } t.load() loadstring("x")()
        "#;
        let scan = Scan::of(source.as_bytes());
        let found: Vec<_> = scan
            .requires
            .iter()
            .map(|r| (r.line, r.module.as_deref(), r.optional))
            .collect();
        assert_eq!(
            found,
            [
                (3, Some("kong.plugins.x.a"), false),
                (4, Some("kong.plugins.x.b"), false),
                (6, Some("kong.plugins.x.c"), false),
                (7, Some("resty.d"), true),
                (8, Some("resty.e"), true),
                (9, None, false),
            ]
        );
        let found: Vec<_> = scan
            .mentions
            .iter()
            .map(|m| (m.line, m.name.as_str()))
            .collect();
        assert_eq!(found, [(11, "os.exit"), (11, "loadstring")]);
    }

    fn find_only_module(source: &str) -> Option<String> {
        let mut requires = Scan::of(source.as_bytes()).requires;
        assert_eq!(requires.len(), 1, "{source}");
        requires.remove(0).module
    }

    #[test]
    fn a_constant_is_forgotten_when_something_else_takes_its_name() {
        for code in [
            "local function part(name) return require(name) end",
            "for _, name in ipairs(parts) do require(name) end",
            "name = choose() require(name)",
            "local ok, name = choose() require(name)",
        ] {
            let source = format!("local name = 'my-plugin' {code}");
            assert_eq!(find_only_module(&source), None, "{code}");
        }
    }

    #[test]
    fn other_scopes_and_branches_do_not_change_a_constant() {
        for code in [
            "do local name = 'b' end require(name)",
            "local function f(name) name = 'b' end require(name)",
            "if x then name = 'b' else require(name) end",
            "local name = require(name)",
        ] {
            let source = format!("local name = 'a' {code}");
            assert_eq!(find_only_module(&source).as_deref(), Some("a"), "{code}");
        }
    }

    #[test]
    fn a_syntax_error_does_not_hide_the_rest_of_the_file() {
        for mistake in [
            "end",
            ")",
            "f(",
            "a =",
            "a != b",
            "größe = 1",
            "'open\n",
            "@",
        ] {
            let source =
                format!("{mistake} local a = require 'a' return {{ {mistake} VERSION = '1' }}");
            assert_eq!(find_only_module(&source).as_deref(), Some("a"), "{source}");
            assert_eq!(
                Scan::of(source.as_bytes()).field("VERSION"),
                Some("1"),
                "{source}"
            );
        }
    }

    #[test]
    fn shared_dictionaries_with_constant_names_are_found() {
        let source = r#"
            local a = ngx.shared.one
            local b = ngx.shared["two"]:get("x")
            local shm, NAME = ngx.shared, "none"
            local shared = ngx.shared
            local DICT = "three"
            local c = shared[DICT] or shared.four
            local d = ngx.shared[conf.name] kong.ngx.shared.none() conf.shared.none()
        "#;
        let found = Scan::of(source.as_bytes()).dicts;
        let found: Vec<_> = found.iter().map(|d| (d.line, d.name.as_str())).collect();
        assert_eq!(found, [(2, "one"), (3, "two"), (7, "three"), (7, "four")]);
    }

    #[test]
    fn invalid_lua_does_not_panic() {
        for source in [
            &b"\xff\xfe = \x00 ]] [==[ \\ '\\"[..],
            b"[",
            b"[=",
            b"--",
            b"--[==",
            b"\"\\",
            b"]=",
            b"=",
            b"\"\\99",
        ] {
            Scan::of(source);
        }
    }

    #[test]
    fn constants_do_not_grow_without_end() {
        let mut source = String::from("local a = 'xxxxxxxx'\n");
        (0..60).for_each(|_| source.push_str("a = a .. a t.a = a\n"));
        let scan = Scan::of(source.as_bytes());
        assert!(
            scan.fields
                .iter()
                .filter_map(|field| field.value.as_ref())
                .all(|v| v.len() <= MAX_CONSTANT)
        );
    }
}
