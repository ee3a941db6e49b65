//! Scans a file of Lua (a *chunk*) for the strings that it assigns, the modules that it requires,
//! and its use of risky functions and `ngx.shared`. Packing takes a plugin's name, version and
//! extra modules from this; the linter uses the rest.
//!
//! It runs no code. The scanner recognizes strings and comments, follows `local X = "…"` and `..`
//! between constants, and otherwise looks at one token after the other.

mod blocks;
mod data;
mod protected;
mod tokens;

use std::collections::BTreeMap;

use blocks::{Block, Blocks};
pub use data::visit_strings;
pub use tokens::{Span, Token, tokenize};

/// How many bytes are scanned. Constants are at the head of a file, and the limit bounds the work
/// on hostile input.
const MAX_SCAN: usize = 256 * 1024;
/// How many assignments, calls of `require` and the like are read; a handler or rockspec has far
/// fewer.
const MAX_FINDINGS: usize = 2048;
/// Bytes of a constant: a chunk may double one with each line, and no name or version is this long.
const MAX_CONSTANT: usize = 256;

/// `KEY = …` anywhere in a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub key: String,
    /// What is assigned, where that is a constant string.
    pub value: Option<String>,
    /// How many table constructors are around it.
    pub depth: usize,
    /// The table constructor that it is directly in, if any.
    pub table: Option<TableId>,
    /// Whether it has the form `X.KEY = …` or `X["KEY"] = …`.
    pub is_member: bool,
}

/// Identifies a table constructor by the index of its `{` among the tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableId(usize);

/// The left side of an [`Assignment`].
struct AssignmentTarget {
    key: String,
    is_member: bool,
}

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
    pub conditional: bool,
    /// In a function, so loading the file may not reach it.
    pub deferred: bool,
}

/// A name, or a member of one, that a chunk reads: `loadstring`, `os.exit`, or the NAME of
/// `ngx.shared.NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mention {
    pub name: String,
    /// From 1.
    pub line: usize,
}

/// What the scanner found in one file.
#[derive(Debug, Default)]
pub struct Scan {
    pub(super) assignments: Vec<Assignment>,
    /// Every call of `require`.
    pub requires: Vec<Require>,
    /// Every use of one of [`WATCHED_FUNCTIONS`] that is not a field of something else.
    pub mentions: Vec<Mention>,
    /// Every use of `ngx.shared.NAME` in which the name is a constant.
    pub dicts: Vec<Mention>,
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

impl Scan {
    /// Scans a chunk. Accepts any bytes.
    pub fn of(source: &[u8]) -> Self {
        let (tokens, spans) = tokenize(&source[..source.len().min(MAX_SCAN)]);
        let mut scanner = Scanner {
            tokens: &tokens,
            blocks: Blocks::new(protected::find_functions(&tokens)),
            ..Scanner::default()
        };
        for (at, span) in spans.iter().enumerate() {
            if scanner.scan.finding_count() >= MAX_FINDINGS {
                break;
            }
            scanner.visit(at, span.line);
        }
        protected::mark_tried_modules(&tokens, &mut scanner.scan.requires);
        scanner.scan
    }

    fn finding_count(&self) -> usize {
        self.assignments.len()
            + self.requires.len()
            + self.mentions.len()
            + self.dicts.len()
            + self.defined_modules.len()
    }

    /// Constant arguments of `require`.
    pub fn modules(&self) -> impl Iterator<Item = &str> {
        self.requires.iter().filter_map(|r| r.module.as_deref())
    }

    /// The least nested constant that is assigned to `key` as a field: in a table constructor, or
    /// as a member of something.
    pub fn field(&self, key: &str) -> Option<&str> {
        let fields = self.assignments.iter().filter(|assignment| {
            assignment.key == key && (assignment.is_member || assignment.depth > 0)
        });
        fields
            .filter_map(|assignment| Some((assignment.depth, assignment.value.as_deref()?)))
            .min_by_key(|(depth, _)| *depth)
            .map(|(_, v)| v)
    }

    /// Whether the table constructor that contains `field` also assigns something to `key`.
    pub(super) fn has_sibling(&self, field: &Assignment, key: &str) -> bool {
        self.assignments
            .iter()
            .any(|assignment| assignment.table == field.table && assignment.key == key)
    }
}

/// The state of a scan. Here and below, `at` is an index into the tokens.
#[derive(Default)]
struct Scanner<'a> {
    tokens: &'a [Token<'a>],
    scan: Scan,
    /// The variables that hold a constant string.
    constants: BTreeMap<String, String>,
    /// The table constructors around the current token, outermost first.
    open_tables: Vec<TableId>,
    /// Local names of `ngx.shared`.
    shared_aliases: Vec<&'a str>,
    blocks: Blocks,
}

impl Scanner<'_> {
    fn visit(&mut self, at: usize, line: usize) {
        let tokens = self.tokens;
        self.blocks.follow(&tokens[..=at]);
        match &tokens[at] {
            Token::Sign(b'{') => self.open_tables.push(TableId(at)),
            Token::Sign(b'}') => {
                self.open_tables.pop();
            }
            Token::Name("require") => {
                let require = read_require(tokens, at, line, &self.constants, &self.blocks);
                self.scan.requires.extend(require);
            }
            Token::Name(name) => {
                self.scan
                    .mentions
                    .extend(read_mention(tokens, at, name, line));
                self.visit_ngx_shared(at, line);
                self.scan
                    .defined_modules
                    .extend(read_defined_module(&tokens[at..]));
            }
            Token::Assign => self.visit_assignment(at),
            _ => {}
        }
    }

    /// Records `ngx.shared.NAME`, or the alias in `local alias = ngx.shared`.
    fn visit_ngx_shared(&mut self, at: usize, line: usize) {
        let Some(end) = find_ngx_shared_end(self.tokens, at, &self.shared_aliases) else {
            return;
        };
        match read_dict_name(self.tokens, end, &self.constants) {
            Some(name) => self.scan.dicts.push(Mention { name, line }),
            None => self.shared_aliases.extend(read_alias(self.tokens, at, end)),
        }
    }

    fn visit_assignment(&mut self, at: usize) {
        let tokens = self.tokens;
        let Some(AssignmentTarget { key, is_member }) =
            read_assignment_target(tokens, at, &self.constants)
        else {
            return;
        };
        let is_in_table = !self.open_tables.is_empty();

        // In `local a, b = …` the first value is not b's.
        let has_several_targets = !is_in_table && at >= 2 && tokens[at - 2] == Token::Sign(b',');
        // In `else name = "a." .. name`, the last value of `name` may be that of the other branch.
        if !is_in_table && !is_member && self.blocks.is_in_if() {
            self.constants.remove(&key);
        }
        let value = match read_constant(tokens, at + 1, &self.constants) {
            Some((text, end)) if !has_several_targets && can_end_expression(tokens.get(end)) => {
                Some(text)
            }
            _ => None,
        };

        // Remember plain variables, because later expressions may use them.
        if !is_in_table
            && !is_member
            && let Some(value) = &value
        {
            self.constants.insert(key.clone(), value.clone());
        }
        self.scan.assignments.push(Assignment {
            key,
            value,
            depth: self.open_tables.len(),
            table: self.open_tables.last().copied(),
            is_member,
        });
    }
}

/// The `require` at `at`, if it is called there or handed to `pcall`.
fn read_require(
    tokens: &[Token<'_>],
    at: usize,
    line: usize,
    constants: &BTreeMap<String, String>,
    blocks: &Blocks,
) -> Option<Require> {
    let previous = tokens[..at].last();
    // `x.require` is not the global function.
    if matches!(previous, Some(Token::Sign(b'.' | b':'))) {
        return None;
    }

    let pcall_argument = protected::find_module_argument(tokens, at);
    let module = if let Some(argument) = pcall_argument {
        read_constant(tokens, argument, constants)
    } else {
        match tokens.get(at + 1)? {
            // `require("a")`. The constant must be the whole argument.
            Token::Sign(b'(') => read_constant(tokens, at + 2, constants)
                .filter(|(_, end)| tokens.get(*end) == Some(&Token::Sign(b')'))),
            // `require "a"`
            Token::Text(_) => read_constant(tokens, at + 1, constants),
            _ => return None,
        }
    };

    let is_in_pcall = pcall_argument.is_some() || blocks.function() == Some(Block::Protected);
    // `a or require "b"` can go on without the module, too.
    let is_fallback = previous == Some(&Token::Name("or"));
    Some(Require {
        module: module.map(|(name, _end)| name.replace('/', ".")),
        line,
        optional: is_in_pcall || is_fallback,
        is_protected: is_in_pcall,
        conditional: blocks.is_in_if() || previous == Some(&Token::Name("and")),
        deferred: blocks.function().is_some(),
    })
}

/// The NAME of `package.loaded[NAME] = …` or `package.preload[NAME] = …` at the start of `tokens`.
fn read_defined_module(tokens: &[Token<'_>]) -> Option<String> {
    let [
        Token::Name("package"),
        Token::Sign(b'.'),
        Token::Name("loaded" | "preload"),
        Token::Sign(b'['),
        Token::Text(module),
        Token::Sign(b']'),
        Token::Assign,
        value,
        ..,
    ] = tokens
    else {
        return None;
    };
    // `nil` only makes Lua load the module again.
    (*value != Token::Name("nil")).then(|| module.replace('/', "."))
}

/// Returns a mention if the `name` at `at` begins one of the [`WATCHED_FUNCTIONS`].
fn read_mention(tokens: &[Token<'_>], at: usize, name: &str, line: usize) -> Option<Mention> {
    // `x.load`, `x:load` and `function load` are not the global function.
    if matches!(
        tokens[..at].last(),
        Some(Token::Sign(b'.' | b':') | Token::Name("function"))
    ) {
        return None;
    }

    let full = match &tokens[at + 1..] {
        [Token::Sign(b'.'), Token::Name(member), ..] => format!("{name}.{member}"),
        _ => name.to_owned(),
    };
    // A table field or a local variable of that name is not the global function.
    let is_assigned = tokens.get(at + 1) == Some(&Token::Assign);
    (!is_assigned && WATCHED_FUNCTIONS.contains(&full.as_str()))
        .then_some(Mention { name: full, line })
}

/// If `ngx.shared` or an alias of it begins at `at`, returns the index of the token after it.
fn find_ngx_shared_end(tokens: &[Token<'_>], at: usize, aliases: &[&str]) -> Option<usize> {
    if matches!(tokens[..at].last(), Some(Token::Sign(b'.' | b':'))) {
        return None;
    }
    match tokens.get(at..)? {
        [
            Token::Name("ngx"),
            Token::Sign(b'.'),
            Token::Name("shared"),
            ..,
        ] => Some(at + 3),
        [Token::Name(name), ..] if aliases.contains(name) => Some(at + 1),
        _ => None,
    }
}

/// Reads the `.NAME` or `["NAME"]` at `at`, which follows `ngx.shared`.
fn read_dict_name(
    tokens: &[Token<'_>],
    at: usize,
    constants: &BTreeMap<String, String>,
) -> Option<String> {
    match (tokens.get(at)?, tokens.get(at + 1)?) {
        (Token::Sign(b'.'), Token::Name(name)) => Some((*name).to_owned()),
        (Token::Sign(b'['), _) => {
            let (text, end) = read_constant(tokens, at + 1, constants)?;
            (tokens.get(end) == Some(&Token::Sign(b']'))).then_some(text)
        }
        _ => None,
    }
}

/// Returns the NAME of `NAME = ngx.shared`. The tokens `at..end` are the `ngx.shared`.
fn read_alias<'a>(tokens: &[Token<'a>], at: usize, end: usize) -> Option<&'a str> {
    let [.., Token::Name(name), Token::Assign] = &tokens[..at] else {
        return None;
    };
    let is_whole_value = !matches!(tokens.get(end), Some(Token::Sign(b'.' | b'[' | b':')));
    is_whole_value.then_some(*name)
}

/// Evaluates string literals and known constants that are joined by `..`, starting at `at`.
/// Returns the text, and the index of the token after the expression.
fn read_constant(
    tokens: &[Token<'_>],
    mut at: usize,
    constants: &BTreeMap<String, String>,
) -> Option<(String, usize)> {
    let mut text = String::new();
    loop {
        match tokens.get(at)? {
            Token::Text(literal) => text.push_str(literal),
            Token::Name(name) => text.push_str(constants.get(*name)?),
            _ => return None,
        }
        at += 1;
        if text.len() > MAX_CONSTANT {
            return None;
        }
        match tokens.get(at) {
            Some(Token::Concat) => at += 1,
            _ => return Some((text, at)),
        }
    }
}

/// Whether an expression can end before this token.
fn can_end_expression(next: Option<&Token<'_>>) -> bool {
    match next {
        None => true,
        Some(Token::Name(n)) => !matches!(*n, "and" | "or"),
        Some(Token::Sign(s)) => matches!(s, b',' | b';' | b'}'),
        Some(_) => false,
    }
}

/// Reads backwards from the `=` at `at`: `KEY`, `X.KEY`, `["KEY"]` or `X["KEY"]`.
fn read_assignment_target(
    tokens: &[Token<'_>],
    at: usize,
    constants: &BTreeMap<String, String>,
) -> Option<AssignmentTarget> {
    let before = |n: usize| at.checked_sub(n).and_then(|i| tokens.get(i));
    match before(1)? {
        Token::Name(name) => {
            let is_member = before(2) == Some(&Token::Sign(b'.'));
            Some(AssignmentTarget {
                key: (*name).to_owned(),
                is_member,
            })
        }
        Token::Sign(b']') => {
            const MAX_KEY_TOKENS: usize = 16;
            let bracket_distance =
                (2..MAX_KEY_TOKENS).find(|n| before(*n) == Some(&Token::Sign(b'[')))?;
            let (key, end) = read_constant(tokens, at - bracket_distance + 1, constants)?;
            let fills_brackets = end == at - 1;

            // In a table constructor, no expression precedes the bracket: `{ ["KEY"] = … }`.
            let is_member = matches!(
                before(bracket_distance + 1),
                Some(Token::Name(_) | Token::Sign(b']' | b')'))
            );
            fills_brackets.then_some(AssignmentTarget { key, is_member })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        (0..60).for_each(|_| source.push_str("a = a .. a\n"));
        let scan = Scan::of(source.as_bytes());
        assert!(
            scan.assignments
                .iter()
                .filter_map(|assignment| assignment.value.as_ref())
                .all(|v| v.len() <= MAX_CONSTANT)
        );
    }
}
