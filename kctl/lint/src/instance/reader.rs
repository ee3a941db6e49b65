//! Reads the Lua files of a package token by token, and finds the expressions that name modules or
//! the plugin. [`super::rename`] edits them when `--as` installs a plugin under another name.
//!
//! It knows scopes but no control flow: a variable has the value of the nearest assignment above.
//! [`super::expression`] evaluates the expressions. In this file, `at` is the index of a token.
//!
//! A [`Value`] is a list of concatenated [`Piece`]s, such as a string literal or an unknown part. A
//! *loader* is `require`, or a function that passes its first argument to `require`. A `file` is an
//! index into the list of [`Chunk`]s.
//!
//! For example:
//!
//! ```lua
//! local prefix = "kong.plugins.auth."
//! local function import(name) return require(name) end
//! import(prefix .. "util")
//! ```
//!
//! In line 2, `name` has the value `Piece::Parameter("import")`. That value reaches `require`, so
//! `import` becomes a loader. Line 3 then names a module, whose pieces are the two string literals.

use std::collections::BTreeMap;

use kctl_package::{Span, Token, tokenize};

use super::expression::{Piece, Place, TableFields, Value};

/// The longest name of a function to look for, such as `a.b:c`, in tokens.
const MAX_NAME_TOKENS: usize = 16;
/// The nesting depth of an expression that is not part of another one.
const OUTERMOST: usize = 0;

/// A file with its path relative to a Lua root. Only Lua files have tokens.
pub(super) struct Chunk<'a> {
    pub path: &'a str,
    pub source: &'a [u8],
    pub tokens: Vec<Token<'a>>,
    pub spans: Vec<Span>,
    /// For each opening bracket, the token after its closing one.
    bracket_ends: BTreeMap<usize, usize>,
}

impl<'a> Chunk<'a> {
    pub fn new((path, source): &'a (String, Vec<u8>)) -> Self {
        let (tokens, spans) = if path.ends_with(".lua") {
            tokenize(source)
        } else {
            Default::default()
        };
        let mut open = Vec::new();
        let mut bracket_ends = BTreeMap::new();
        for (at, token) in tokens.iter().enumerate() {
            match token {
                Token::Sign(b'(' | b'[' | b'{') => open.push(at),
                Token::Sign(b')' | b']' | b'}') => {
                    if let Some(opening) = open.pop() {
                        bracket_ends.insert(opening, at + 1);
                    }
                }
                _ => {}
            }
        }
        Self {
            path,
            source,
            tokens,
            spans,
            bracket_ends,
        }
    }
}

/// The number of the file that `require` finds for a module.
pub(super) fn file_of(chunks: &[Chunk<'_>], module: &str) -> Option<usize> {
    let path = module.replace('.', "/");
    let paths = [format!("{path}.lua"), format!("{path}/init.lua")];
    paths
        .iter()
        .find_map(|path| chunks.iter().position(|chunk| chunk.path == path))
}

/// An expression, and the number of its first token.
pub(super) struct Argument<'a> {
    pub value: Value<'a>,
    pub at: usize,
}

/// The expressions of one file that may contain the plugin's name.
#[derive(Default)]
pub(super) struct Names<'a> {
    /// Arguments of `require`.
    pub modules: Vec<Argument<'a>>,
    /// Keys of `ngx.shared[…]`.
    pub dicts: Vec<Argument<'a>>,
    /// Values of constants such as `PLUGIN_NAME`, and of the `name` beside a schema's `fields`.
    pub plugin: Vec<Value<'a>>,
}

/// Reads all files; the result has their order.
pub(super) fn read<'a>(chunks: &'a [Chunk<'a>]) -> Vec<Names<'a>> {
    // The first pass only collects table fields, because a file may use a constant of another.
    let no_fields = TableFields::new();
    let mut all_fields = TableFields::new();
    for file in 0..chunks.len() {
        let (_, fields) = Reader::new(chunks, file, &no_fields).run();
        all_fields.extend(fields);
    }

    let mut names_by_file = Vec::new();
    for file in 0..chunks.len() {
        let (names, _) = Reader::new(chunks, file, &all_fields).run();
        names_by_file.push(names);
    }
    names_by_file
}

/// What a name is a member of.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner<'a> {
    /// Nothing: the name is a variable, as in `name` or `_G.name`.
    Variable,
    /// The table with this name, as in `ngx.name`.
    Table(&'a str),
    /// The result of an expression, as in `f().name`.
    Expression,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScopeKind {
    Block,
    Function,
    Table,
}

/// The variables of a block, or the fields of a table constructor.
struct Scope<'a> {
    kind: ScopeKind,
    values: BTreeMap<&'a str, Value<'a>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Binding {
    /// A new local variable.
    Declare,
    /// The nearest variable of that name, else a global.
    Assign,
}

/// An assignment takes effect only after its expression, which still sees the old variable.
struct PendingAssignment<'a> {
    /// The token after the expression.
    end: usize,
    name: &'a str,
    binding: Binding,
    value: Value<'a>,
}

/// The state of one pass over one file.
pub(super) struct Reader<'a, 'f> {
    chunks: &'a [Chunk<'a>],
    /// The index in `chunks` of the file to read.
    pub file: usize,
    /// The table fields of all files, from the previous pass.
    pub fields: &'f TableFields<'a>,
    /// The open scopes, the innermost last. The first is the file itself.
    scopes: Vec<Scope<'a>>,
    pending: Vec<PendingAssignment<'a>>,
    /// Variables of a `for` whose block has not begun.
    loop_variables: Vec<&'a str>,
    names: Names<'a>,
    /// The table fields that this file sets, for the next pass.
    assigned_fields: TableFields<'a>,
}

impl<'a, 'f> Reader<'a, 'f> {
    fn new(chunks: &'a [Chunk<'a>], file: usize, fields: &'f TableFields<'a>) -> Self {
        let scopes = vec![Scope {
            kind: ScopeKind::Block,
            values: BTreeMap::new(),
        }];
        Self {
            chunks,
            file,
            fields,
            scopes,
            pending: Vec::new(),
            loop_variables: Vec::new(),
            names: Names::default(),
            assigned_fields: TableFields::new(),
        }
    }

    fn run(mut self) -> (Names<'a>, TableFields<'a>) {
        for (at, token) in self.chunks[self.file].tokens.iter().enumerate() {
            self.complete_assignments(at);
            match token {
                Token::Sign(b'{') => self.open_scope(ScopeKind::Table, Vec::new()),
                Token::Name("if" | "repeat") => self.open_scope(ScopeKind::Block, Vec::new()),
                Token::Name("for") => self.loop_variables = self.read_name_list(at + 1),
                Token::Name("do") => {
                    let variables = std::mem::take(&mut self.loop_variables);
                    self.open_scope(ScopeKind::Block, variables);
                }
                Token::Name("function") => self.read_function(at),
                Token::Sign(b'}') | Token::Name("end" | "until") => self.close_scope(),
                Token::Name("local") => self.read_declaration(at),
                Token::Name(name) => self.read_name_use(at, name),
                Token::Assign => self.read_assignment(at),
                _ => {}
            }
        }
        (self.names, self.assigned_fields)
    }

    /// Sets the variables of the assignments whose expressions have ended before the token `at`.
    fn complete_assignments(&mut self, at: usize) {
        while let Some(assignment) = self.pending.pop_if(|pending| pending.end <= at) {
            self.bind(assignment.name, assignment.binding, assignment.value);
        }
    }

    pub fn token(&self, at: usize) -> Option<&'a Token<'a>> {
        self.chunks[self.file].tokens.get(at)
    }

    fn tokens_before(&self, at: usize) -> &'a [Token<'a>] {
        &self.chunks[self.file].tokens[..at]
    }

    /// The token after this one, or after the brackets that it opens.
    pub fn index_after(&self, at: usize) -> usize {
        self.chunks[self.file]
            .bracket_ends
            .get(&at)
            .copied()
            .unwrap_or(at + 1)
    }

    pub fn file_of(&self, module: &str) -> Option<usize> {
        file_of(self.chunks, module)
    }

    /// Where the source has the text of a string; `None` if escapes make the source differ from it.
    pub fn place_of_text(&self, at: usize) -> Option<Place> {
        let Some(Token::Text(text)) = self.token(at) else {
            return None;
        };
        let chunk = &self.chunks[self.file];
        let bytes = chunk.spans[at].bytes.clone();
        let raw = &chunk.source[bytes.clone()];
        // A long string opens with `[[` or `[==[`.
        let quote_length = if raw.starts_with(b"[") {
            raw[1..].iter().position(|b| *b == b'[')? + 2
        } else {
            1
        };
        raw[quote_length..]
            .starts_with(text.as_bytes())
            .then_some(Place {
                file: self.file,
                byte: bytes.start + quote_length,
            })
    }

    /// Whether the token is a `...` outside any function. Lua sets that to the name under which the
    /// file was required.
    pub fn is_module_name(&self, at: usize) -> bool {
        let chunk = &self.chunks[self.file];
        chunk
            .spans
            .get(at)
            .is_some_and(|span| &chunk.source[span.bytes.clone()] == b"...")
            && self
                .scopes
                .iter()
                .all(|scope| scope.kind != ScopeKind::Function)
    }

    pub fn look_up_variable(&self, name: &str) -> Value<'a> {
        if name == "require" {
            return vec![Piece::Loader];
        }
        let mut blocks = self
            .scopes
            .iter()
            .rev()
            .filter(|scope| scope.kind != ScopeKind::Table);
        blocks
            .find_map(|scope| scope.values.get(name))
            .cloned()
            .unwrap_or_else(|| vec![Piece::Unknown])
    }

    /// Sets a variable in the scope that owns it. Globals are kept in the scope of the file.
    fn bind(&mut self, name: &'a str, binding: Binding, value: Value<'a>) {
        let is_target = |scope: &Scope<'_>| match (scope.kind, binding) {
            // A table constructor has fields, but no variables.
            (ScopeKind::Table, _) => false,
            (_, Binding::Declare) => true,
            (_, Binding::Assign) => scope.values.contains_key(name),
        };
        let file_scope = 0;
        let innermost_target = self
            .scopes
            .iter()
            .rposition(is_target)
            .unwrap_or(file_scope);
        self.scopes[innermost_target].values.insert(name, value);
    }

    fn open_scope(&mut self, kind: ScopeKind, unknown_variables: Vec<&'a str>) {
        /// Lua rejects deeper nesting.
        const MAX_SCOPES: usize = 200;
        if self.scopes.len() < MAX_SCOPES {
            let values = unknown_variables
                .into_iter()
                .map(|name| (name, vec![Piece::Unknown]))
                .collect();
            self.scopes.push(Scope { kind, values });
        }
    }

    fn close_scope(&mut self) {
        // The scope of the file stays open, even after an `end` too many.
        if self.scopes.len() <= 1 {
            return;
        }
        // A table with the key `fields` is a Kong schema, so its `name` may be the plugin's.
        if let Some(mut scope) = self.scopes.pop()
            && scope.kind == ScopeKind::Table
            && scope.values.contains_key("fields")
        {
            self.names.plugin.extend(scope.values.remove("name"));
        }
    }

    /// The names in `a, b, c`.
    fn read_name_list(&self, mut at: usize) -> Vec<&'a str> {
        let mut names = Vec::new();
        while let Some(Token::Name(name)) = self.token(at) {
            names.push(*name);
            if self.token(at + 1) != Some(&Token::Sign(b',')) {
                break;
            }
            at += 2;
        }
        names
    }

    /// Opens the scope of a function. Its first parameter is tracked, to find wrappers of
    /// `require`.
    fn read_function(&mut self, at: usize) {
        let is_name = |at: &usize| {
            matches!(
                self.token(*at),
                Some(Token::Name(_) | Token::Sign(b'.' | b':'))
            )
        };
        let name_length = (at + 1..).take(MAX_NAME_TOKENS).take_while(is_name).count();
        let opening_parenthesis = at + 1 + name_length;
        let parameters = self.read_name_list(opening_parenthesis + 1);

        let first_parameter = parameters.first().copied();
        self.open_scope(ScopeKind::Function, parameters);
        if let Some(function) = self.find_function_variable(at, name_length)
            && let Some(parameter) = first_parameter
        {
            self.bind(
                parameter,
                Binding::Declare,
                vec![Piece::Parameter(function)],
            );
        }
    }

    /// The variable that holds the function whose keyword is at `at`. `name_length` counts the
    /// tokens between that keyword and the parameters.
    fn find_function_variable(&self, at: usize, name_length: usize) -> Option<&'a str> {
        // `function name(`
        if name_length == 1
            && let Some(Token::Name(name)) = self.token(at + 1)
        {
            return Some(*name);
        }
        // `local name = function(`
        match self.tokens_before(at) {
            [.., Token::Name("local"), Token::Name(name), _] => Some(*name),
            _ => None,
        }
    }

    /// Declares the variables of `local a` or `local a, b = …` with unknown values.
    /// [`Self::read_assignment`] handles `local a = …`.
    fn read_declaration(&mut self, at: usize) {
        let is_single_assignment = self.token(at + 2) == Some(&Token::Assign);
        if !is_single_assignment {
            for name in self.read_name_list(at + 1) {
                self.bind(name, Binding::Declare, vec![Piece::Unknown]);
            }
        }
    }

    /// Reads `key = value`, which sets a variable or a field. `at` is the `=`.
    fn read_assignment(&mut self, at: usize) {
        let [before_key @ .., Token::Name(key)] = self.tokens_before(at) else {
            return;
        };
        let (value, end) = self.evaluate(at + 1, OUTERMOST);
        if is_plugin_name_constant(key) {
            self.names.plugin.push(value.clone());
        }

        // `{ key = value }`
        if let Some(scope) = self.scopes.last_mut()
            && scope.kind == ScopeKind::Table
        {
            scope.values.insert(key, value.clone());
            return self.note_field(key, value);
        }
        let binding = match before_key.last() {
            // `table.key = value`
            Some(Token::Sign(b'.')) => return self.note_field(key, value),
            // In `a, b = x, y` the value after `=` belongs to `a`, and in `for i = 1, 9` it is only
            // the start. Neither is tracked.
            Some(Token::Sign(b',') | Token::Name("for")) => return,
            Some(Token::Name("local")) => Binding::Declare,
            _ => Binding::Assign,
        };
        self.pending.push(PendingAssignment {
            end,
            name: key,
            binding,
            value,
        });
    }

    /// Records the value of a table field. All tables of a file share one set of keys, so a key
    /// that the file assigns twice becomes unknown.
    fn note_field(&mut self, key: &'a str, value: Value<'a>) {
        let field = self.assigned_fields.entry((self.file, key));
        field
            .and_modify(|known| *known = vec![Piece::Unknown])
            .or_insert(value);
    }

    /// Records the key if the name begins `ngx.shared[…]`, or the module if it is a call that loads
    /// one.
    fn read_name_use(&mut self, at: usize, name: &'a str) {
        let owner = match self.tokens_before(at) {
            // The definition of a function, or a method.
            [.., Token::Name("function") | Token::Sign(b':')] => return,
            [.., Token::Name("_G"), Token::Sign(b'.')] => Owner::Variable,
            [.., Token::Name(table), Token::Sign(b'.')] => Owner::Table(table),
            [.., Token::Sign(b'.')] => Owner::Expression,
            _ => Owner::Variable,
        };
        if owner == Owner::Table("ngx")
            && name == "shared"
            && self.token(at + 1) == Some(&Token::Sign(b'['))
        {
            let (value, _) = self.evaluate(at + 2, OUTERMOST);
            self.names.dicts.push(Argument { value, at });
        }

        let Some(module) = self.find_module_argument(at, owner, name) else {
            return;
        };
        match module.value.as_slice() {
            // The enclosing function passes its parameter to a loader, so it is a loader too.
            [Piece::Parameter(function)] => {
                self.bind(function, Binding::Assign, vec![Piece::Loader])
            }
            _ => self.names.modules.push(module),
        }
    }

    /// If the name at `at` begins a call that loads a module, returns the argument that names the
    /// module.
    fn find_module_argument(
        &self,
        at: usize,
        owner: Owner<'_>,
        name: &str,
    ) -> Option<Argument<'a>> {
        let module_position = match (owner, name) {
            // `pcall(require, module)`
            (Owner::Variable, "pcall") => 1,
            // `xpcall(require, handler, module)`
            (Owner::Variable, "xpcall") => 2,
            // Kong's own wrapper of `require`.
            (_, "load_module_if_exists") => 0,
            (Owner::Variable, _) if self.look_up_variable(name) == [Piece::Loader] => 0,
            _ => return None,
        };
        let arguments = self.evaluate_arguments(at + 1, OUTERMOST);
        let is_protected_call = matches!(name, "pcall" | "xpcall");
        if is_protected_call && arguments.first()?.value != [Piece::Loader] {
            return None;
        }
        arguments.into_iter().nth(module_position)
    }
}

/// Whether a variable or field is named like `PLUGIN_NAME`, `pluginName` or `_NAME`.
fn is_plugin_name_constant(key: &str) -> bool {
    key.replace('_', "").eq_ignore_ascii_case("pluginname") || key.trim_start_matches('_') == "NAME"
}
