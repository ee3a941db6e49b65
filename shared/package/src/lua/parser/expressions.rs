//! Parses Lua's expressions, from the operator that binds least (`or`) down to single operands.
//!
//! `start` is the index of an expression's first token. Each `read_…` method appends nodes to the
//! program and returns the id of the expression's node. kctl follows only strings, tables and
//! functions, so a sum or a comparison is just [`SyntaxKind::Other`].

use super::{END_OF_FILE, Parser, Syntax};
use crate::lua::program::{Form, NameUse, NodeId, SyntaxKind, Variable};
use crate::lua::tokens::LuaToken;

const COMPARISONS: [&str; 6] = ["<", "<=", ">", ">=", "==", "~="];
const ARITHMETIC: [&str; 6] = ["+", "-", "*", "/", "%", "^"];
/// The dot is here because the tokenizer splits the number `.5`.
const PREFIXES: [&str; 4] = ["not", "-", "#", "."];
/// The tokens that end a table constructor. If its `}` is missing, the next statement ends it.
const TABLE_ENDS: [&str; 6] = ["}", END_OF_FILE, "local", "return", "if", "for"];

impl<'a> Parser<'a, '_> {
    pub(super) fn read_expression(&mut self) -> NodeId {
        match self.descend(Self::read_or) {
            Some(expression) => expression,
            // The code is nested too deeply, so nothing was read.
            None => self.add(SyntaxKind::Unknown),
        }
    }

    fn read_or(&mut self) -> NodeId {
        let start = self.at;
        let mut left = self.read_and();
        while self.accept("or") {
            let right = self.read_and();
            left = self.add_from(start, SyntaxKind::Either(left, right));
        }
        left
    }

    fn read_and(&mut self) -> NodeId {
        let start = self.at;
        let mut left = self.read_comparison();
        while self.accept("and") {
            let right = self.read_comparison();
            left = self.add_from(start, SyntaxKind::Both(left, right));
        }
        left
    }

    fn read_comparison(&mut self) -> NodeId {
        self.read_operation(&COMPARISONS, Self::read_concat)
    }

    fn read_concat(&mut self) -> NodeId {
        let start = self.at;
        let parts = self.read_list("..", Self::read_arithmetic);
        match parts[..] {
            [only] => only,
            _ => self.add_from(start, SyntaxKind::Concat(parts)),
        }
    }

    fn read_arithmetic(&mut self) -> NodeId {
        self.read_operation(&ARITHMETIC, Self::read_prefixed)
    }

    /// Reads one operand, or several with `operators` between them whose result does not matter.
    fn read_operation(
        &mut self,
        operators: &[&str],
        read_operand: fn(&mut Self) -> NodeId,
    ) -> NodeId {
        let start = self.at;
        let mut value = read_operand(self);
        while operators.contains(&self.peek(0)) {
            self.advance();
            read_operand(self);
            value = self.add_from(start, SyntaxKind::Other);
        }
        value
    }

    fn read_prefixed(&mut self) -> NodeId {
        let start = self.at;
        while PREFIXES.contains(&self.peek(0)) {
            self.advance();
        }
        let has_prefix = self.at > start;
        let operand = self.read_operand();
        if has_prefix {
            self.add_from(start, SyntaxKind::Other)
        } else {
            operand
        }
    }

    fn read_operand(&mut self) -> NodeId {
        let start = self.at;
        match (self.peek(0), self.peek_token()) {
            ("nil", _) => self.read_token_as(SyntaxKind::Nil),
            ("...", _) => self.read_token_as(SyntaxKind::Varargs),
            ("true" | "false", _) | (_, Some(LuaToken::Other)) => {
                self.read_token_as(SyntaxKind::Other)
            }
            (_, Some(LuaToken::Text(text))) => self.read_token_as(SyntaxKind::Text(text.clone())),
            ("function", _) => {
                self.advance();
                self.read_function(start, None)
            }
            ("{", _) => self.read_table(),
            ("(", _) => self.read_path(),
            // A name before `=` is no operand: it begins the next assignment.
            _ if self.is_at_name() && self.peek(1) != "=" => self.read_path(),
            _ => {
                // No operand begins here. Note the syntax error, and go on with a placeholder.
                self.syntax = Syntax::Guessed;
                self.add(SyntaxKind::Unknown)
            }
        }
    }

    fn read_token_as(&mut self, kind: SyntaxKind<'a>) -> NodeId {
        self.advance();
        self.add(kind)
    }

    /// Reads a name, and links it to its variable and to the last assignment to that variable.
    pub(super) fn read_variable(&mut self) -> NodeId {
        let name = self.read_name();
        let variable = self.variables.resolve(name);
        let assignment = self.variables.last_assignment(variable);
        self.add(match variable {
            Variable::Local(local) => SyntaxKind::LocalUse { local, assignment },
            Variable::Global(name) => SyntaxKind::Global {
                name,
                // The last declaration tells which locals are in scope here.
                scope: self.variables.last_local(),
                access: self.classify_read(name),
                assignment,
            },
        })
    }

    /// Tells from the two tokens on each side how the code uses the name that was just read.
    fn classify_read(&self, name: &str) -> NameUse {
        // `peek(-1)` is the name itself.
        let before = [self.peek(-3), self.peek(-2)];
        let after = [self.peek(0), self.peek(1)];
        match (before, after) {
            // `type(x)` and `x = x or …` expect that there may be no value.
            (["type", "("], [")", _]) => NameUse::AllowsNil,
            ([target, "="], ["or", _]) if target == name => NameUse::AllowsNil,
            // `x == nil`, `if x then` and the like only test the value.
            (_, ["==" | "~=", "nil"]) => NameUse::Test,
            (
                [_, "if" | "elseif" | "not" | "and" | "=" | "(" | "return"],
                ["then" | "and" | "or", _],
            ) => NameUse::Test,
            _ => NameUse::Read,
        }
    }

    /// Reads a variable or parentheses, with the members and calls that follow: `a.b[c]:d(e)`.
    pub(super) fn read_path(&mut self) -> NodeId {
        let start = self.at;
        let mut value = if self.accept("(") {
            let inner = self.read_expression();
            self.expect(")");
            self.add_from(start, SyntaxKind::Parentheses(inner))
        } else {
            self.read_variable()
        };
        loop {
            // `::label::` begins a new statement, and is no method call.
            let is_at_label = self.peek(0) == ":" && self.peek(1) == ":";
            value = if self.accept(".") {
                self.read_member(start, value)
            } else if self.accept("[") {
                self.read_index(start, value)
            } else if !is_at_label && self.accept(":") {
                // `a:b(c)` means `a.b(a, c)`.
                let method = self.read_member(start, value);
                self.read_call(start, method, vec![value])
            } else if self.peek(0) == "(" || self.is_at_bare_argument() {
                self.read_call(start, value, Vec::new())
            } else {
                return value;
            };
        }
    }

    /// A call with one string or table needs no parentheses.
    fn is_at_bare_argument(&self) -> bool {
        matches!(
            self.peek_token(),
            Some(LuaToken::Text(_) | LuaToken::Sign(b'{'))
        )
    }

    pub(super) fn read_member(&mut self, start: usize, table: NodeId) -> NodeId {
        let member = SyntaxKind::Member {
            table,
            name: self.read_name(),
            access: NameUse::Read,
            is_quoted: false,
        };
        self.add_from(start, member)
    }

    /// Reads the rest of `[key]`. A string literal as the key makes `t["a"]` a member like `t.a`.
    fn read_index(&mut self, start: usize, table: NodeId) -> NodeId {
        let key = self.read_expression();
        let kind = match self.program.kind(key) {
            SyntaxKind::Text(_) => SyntaxKind::Member {
                table,
                // The token just read is the literal. Strip its quotes, or its `[[` and `]]`.
                name: self.peek(-1).trim_matches(['"', '\'', '[', ']']),
                access: NameUse::Read,
                is_quoted: true,
            },
            _ => SyntaxKind::Element {
                table,
                key: Some(key),
            },
        };
        self.expect("]");
        self.add_from(start, kind)
    }

    fn read_call(&mut self, start: usize, function: NodeId, mut arguments: Vec<NodeId>) -> NodeId {
        if self.is_at_bare_argument() {
            arguments.push(self.read_operand());
        } else {
            self.expect("(");
            if self.peek(0) != ")" {
                arguments.extend(self.read_list(",", Self::read_expression));
            }
            self.expect(")");
        }
        self.add_from(
            start,
            SyntaxKind::Call {
                function,
                arguments,
            },
        )
    }

    fn read_table(&mut self) -> NodeId {
        let start = self.at;
        let table = self.read_token_as(SyntaxKind::Table);
        self.context.table_depth += 1;
        self.read_table_fields(table);
        self.context.table_depth -= 1;
        self.expect("}");

        // The node had to exist before its fields, and its end is known only now.
        let span = self.span_from(start);
        self.program.nodes[table].line = span.line;
        self.program.nodes[table].bytes = span.bytes;
        table
    }

    /// Records each field as an assignment: `{ a = 1, 2 }` is like `t.a = 1` and `t[?] = 2`. Only
    /// the first names its one target, and so has [`Form::Single`].
    fn read_table_fields(&mut self, table: NodeId) {
        // All items of a list share one node for `t[?]`, because data files have many of them.
        let mut any_element = None;
        while !TABLE_ENDS.contains(&self.peek(0)) {
            if self.accept(",") || self.accept(";") {
                continue;
            }
            if let Some(member) = self.read_key(table) {
                self.expect("=");
                let value = self.read_expression();
                self.assign(member, value, Form::Single);
            } else if let Some(item) = self.read_list_item() {
                let element = any_element
                    .get_or_insert_with(|| self.add(SyntaxKind::Element { table, key: None }));
                self.assign(*element, item, Form::Other);
            } else {
                self.skip_unexpected_token();
            }
        }
    }

    fn read_key(&mut self, table: NodeId) -> Option<NodeId> {
        let start = self.at;
        if self.accept("[") {
            Some(self.read_index(start, table))
        } else if self.is_at_name() && self.peek(1) == "=" {
            Some(self.read_member(start, table))
        } else {
            None
        }
    }

    /// `None` if no expression begins here.
    fn read_list_item(&mut self) -> Option<NodeId> {
        let start = self.at;
        let item = self.read_expression();
        (self.at > start).then_some(item)
    }

    /// Reads the parameters and the body of a function. A method has the implicit parameter `self`.
    pub(super) fn read_function(
        &mut self,
        start: usize,
        implicit_parameter: Option<&'a str>,
    ) -> NodeId {
        let outer = self.context;
        // Each `return` in the body is recorded as an assignment to this node.
        let result = self.add(SyntaxKind::Result);
        self.context.result = result;
        self.context.is_in_function = true;
        let parameters = self.read_in_scope(|parser| {
            let parameters = parser.read_parameters(implicit_parameter);
            parser.read_block("end");
            parameters
        });
        self.context = outer;
        self.add_from(start, SyntaxKind::Function { parameters, result })
    }

    fn read_parameters(&mut self, implicit_parameter: Option<&'a str>) -> Vec<NodeId> {
        let mut parameters = Vec::from_iter(implicit_parameter.map(|name| self.declare(name)));
        self.expect("(");
        while self.is_at_name() {
            let name = self.advance();
            parameters.push(self.declare(name));
            if !self.accept(",") {
                break;
            }
        }
        self.accept("...");
        self.expect(")");
        parameters
    }
}
