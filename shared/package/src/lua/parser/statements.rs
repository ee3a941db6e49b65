//! Parses Lua's statements, to learn which values reach which variables.
//!
//! The parser adds a node to the program for each expression, declaration and assignment, but
//! none for control flow. `return x` counts as an assignment of `x` to the `Result` node of its
//! function or file. An assignment's [`Form`] tells how it was written.
//!
//! A syntax error does not stop the parser; it marks the file as [`Syntax::Guessed`]. `self.at` is
//! the index of the next token, and `descend` limits the depth of recursion.

use super::variables::Assignments;
use super::{END_OF_FILE, Parser, Syntax};
use crate::lua::program::{Form, NodeId, SyntaxKind};

const BLOCK_ENDS: [&str; 5] = [END_OF_FILE, "end", "else", "elseif", "until"];

impl<'a> Parser<'a, '_> {
    pub(super) fn read_file(&mut self) {
        self.context.result = self.add(SyntaxKind::Result);
        self.read_statements();
        // Go on after an `end` too many.
        while self.peek(0) != END_OF_FILE {
            self.skip_unexpected_token();
            self.read_statements();
        }
    }

    pub(super) fn read_block(&mut self, closing_keyword: &str) {
        self.descend(Self::read_statements);
        self.expect(closing_keyword);
    }

    fn read_statements(&mut self) {
        while !BLOCK_ENDS.contains(&self.peek(0)) {
            let start = self.at;
            // A `local` lasts until the block ends. What any other statement declares ends with it.
            if self.accept("local") {
                self.read_local();
            } else {
                self.read_in_scope(Self::read_statement);
            }
            // Nothing was read, so skip a token to avoid an endless loop.
            if self.at == start {
                self.skip_unexpected_token();
            }
        }
    }

    fn read_statement(&mut self) {
        let start = self.at;
        match self.advance() {
            ";" | "break" => {}
            // `::label::`
            ":" => {
                self.expect(":");
                self.read_name();
                self.expect(":");
                self.expect(":");
            }
            "goto" if self.is_at_name() => {
                self.read_name();
            }
            "do" => self.read_block("end"),
            // Read only the condition. The body, `do … end`, is read as the next statement.
            "while" => {
                self.read_expression();
            }
            "repeat" => {
                self.read_block("until");
                self.read_expression();
            }
            "if" => self.read_if(),
            "for" => self.read_for(),
            "function" => self.read_definition(),
            "return" => self.read_return(),
            _ => {
                self.at = start;
                self.read_assignment_or_call();
            }
        }
    }

    fn read_assignment_or_call(&mut self) {
        if !self.is_at_name() && self.peek(0) != "(" {
            // No valid statement begins like this. Read it anyway: it may be the rest of a broken
            // statement, such as the table that defines the plugin's handler.
            self.syntax = Syntax::Guessed;
            self.read_expression();
            return;
        }
        let targets = self.read_list(",", Self::read_path);
        if self.accept("=") {
            let values = self.read_list(",", Self::read_expression);
            self.assign_lists(&targets, &values);
        }
    }

    fn read_local(&mut self) {
        if self.accept("function") {
            // Only peek at the name: `read_definition` reads it as the target of the assignment.
            self.declare(self.peek(0));
            return self.read_definition();
        }
        let names = self.read_list(",", Self::read_name);
        if self.accept("=") {
            // The values come first, because they still see the outer variables of these names.
            let values = self.read_list(",", Self::read_expression);
            let locals = self.declare_all(names);
            self.assign_lists(&locals, &values);
        } else {
            self.declare_all(names);
        }
    }

    fn declare_all(&mut self, names: Vec<&'a str>) -> Vec<NodeId> {
        names.into_iter().map(|name| self.declare(name)).collect()
    }

    fn assign_lists(&mut self, targets: &[NodeId], values: &[NodeId]) {
        let form = if targets.len() == 1 {
            Form::Single
        } else {
            Form::Other
        };
        for (&target, &value) in targets.iter().zip(values) {
            self.assign(target, value, form);
        }
        // In `a, b = f()`, the remaining targets get further results, which are not followed.
        if targets.len() > values.len() {
            self.assign_unknown(&targets[values.len()..]);
        }
    }

    fn assign_unknown(&mut self, targets: &[NodeId]) {
        let unknown = self.add(SyntaxKind::Unknown);
        for &target in targets {
            self.assign(target, unknown, Form::Other);
        }
    }

    fn read_return(&mut self) {
        let has_values = self.peek(0) != ";" && !BLOCK_ENDS.contains(&self.peek(0));
        if has_values {
            let values = self.read_list(",", Self::read_expression);
            self.assign(self.context.result, values[0], Form::Other);
        }
    }

    fn read_if(&mut self) {
        let outer = self.context;
        self.context.is_in_if = true;
        let mut branches = self.read_list("elseif", Self::read_condition_and_branch);
        if self.accept("else") {
            branches.push(self.read_branch());
        }
        self.expect("end");
        self.context = outer;

        // The Lua code after `end` sees the assignments of all branches, and the last one wins.
        for (variable, assignment) in branches.into_iter().flatten() {
            self.variables.assign(variable, assignment);
        }
    }

    fn read_condition_and_branch(&mut self) -> Assignments<'a> {
        self.read_expression();
        self.expect("then");
        self.read_branch()
    }

    fn read_branch(&mut self) -> Assignments<'a> {
        self.variables.open_branch();
        self.read_in_scope(|parser| parser.descend(Self::read_statements));
        self.variables.close_branch()
    }

    fn read_for(&mut self) {
        let names = self.read_list(",", Self::read_name);
        if !self.accept("=") {
            self.expect("in");
        }
        let values = self.read_list(",", Self::read_expression);
        let locals = self.declare_all(names);
        // In `for k, v in pairs(t)`, `v` is any element of `t`. Other iterators are not understood.
        match (self.find_iterated_table(values[0]), &locals[..]) {
            (Some(table), &[_key, value, ..]) => {
                let element = self.add(SyntaxKind::Element { table, key: None });
                self.assign(value, element, Form::Other);
            }
            (Some(_), _only_key) => {}
            (None, _) => self.assign_unknown(&locals),
        }
        self.expect("do");
        self.read_block("end");
    }

    /// The `t` of `pairs(t)` or `ipairs(t)`.
    fn find_iterated_table(&self, iterator: NodeId) -> Option<NodeId> {
        let SyntaxKind::Call {
            function,
            arguments,
        } = self.program.kind(iterator)
        else {
            return None;
        };
        match (self.program.variable_name(*function)?, &arguments[..]) {
            ("pairs" | "ipairs", &[table]) => Some(table),
            _ => None,
        }
    }

    /// Reads the rest of `function a.b:c() … end`.
    fn read_definition(&mut self) {
        let start = self.at;
        let mut target = self.read_variable();
        while self.accept(".") {
            target = self.read_member(start, target);
        }
        let mut implicit_parameter = None;
        if self.accept(":") {
            target = self.read_member(start, target);
            implicit_parameter = Some("self");
        }
        let function = self.read_function(start, implicit_parameter);
        self.assign(target, function, Form::Definition);
    }
}
