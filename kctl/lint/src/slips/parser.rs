//! Parses a file of Lua into a [`Program`], and resolves its variables by Lua's rules of scope.
//!
//! LuaJIT has compiled the file before. So the parser reports no errors, and LuaJIT's limit for
//! nesting bounds its recursion.

use kctl_package::{Token, module_name, tokenize};

use super::program::{Access, Kind, Node, NodeId, Program};

const OPERATORS: [&str; 13] = [
    "+", "-", "*", "/", "%", "^", "..", "<", "<=", ">", ">=", "==", "~=",
];
/// The empty word is the end of the file.
const BLOCK_ENDS: [&str; 5] = ["", "end", "else", "elseif", "until"];

/// Adds the file to the program, unless it has a form that the tokenizer does not know.
pub fn add_file<'a>(program: &mut Program<'a>, file: &'a str, source: &'a [u8]) {
    let source = source.strip_prefix("\u{feff}".as_bytes()).unwrap_or(source);
    let (tokens, spans) = tokenize(source);
    let words = tokens.into_iter().zip(spans).map(|(token, span)| Word {
        token,
        text: str::from_utf8(&source[span.bytes]).unwrap_or("?"),
        line: span.line,
    });
    let result = program.nodes.len();
    let mut parser = Parser {
        program,
        file,
        words: words.collect(),
        at: 0,
        scope: None,
        result,
    };
    parser.add(Kind::Result);
    if parser.read_block("").is_some() {
        program.modules.insert(module_name(file), result);
    } else {
        program.nodes.truncate(result);
    }
}

struct Word<'a> {
    token: Token<'a>,
    /// As in the source, so a string has its quotes.
    text: &'a str,
    line: usize,
}

/// Its methods return `None` at an unexpected word.
struct Parser<'a, 'p> {
    program: &'p mut Program<'a>,
    file: &'a str,
    words: Vec<Word<'a>>,
    /// The index of the next word.
    at: usize,
    /// The last variable that is visible.
    scope: Option<NodeId>,
    /// The result of the current function.
    result: NodeId,
}

/// Words and nodes.
impl<'a> Parser<'a, '_> {
    fn peek(&self, offset: isize) -> &'a str {
        let word = self.words.get(self.at.wrapping_add_signed(offset));
        word.map_or("", |word| word.text)
    }

    fn peek_token(&self) -> Option<&Token<'a>> {
        self.words.get(self.at).map(|word| &word.token)
    }

    fn advance(&mut self) -> &'a str {
        self.at += 1;
        self.peek(-1)
    }

    fn accept(&mut self, text: &str) -> bool {
        let is_next = self.peek(0) == text;
        self.at += usize::from(is_next);
        is_next
    }

    fn expect(&mut self, text: &str) -> Option<()> {
        self.accept(text).then_some(())
    }

    fn read_name(&mut self) -> Option<&'a str> {
        matches!(self.peek_token()?, Token::Name(_)).then(|| self.advance())
    }

    fn read_list<T>(&mut self, read_item: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = vec![read_item(self)?];
        while self.accept(",") {
            items.push(read_item(self)?);
        }
        Some(items)
    }

    /// Adds a node at the line of the last word.
    fn add(&mut self, kind: Kind<'a>) -> NodeId {
        let word = self.words.get(self.at.saturating_sub(1));
        let line = word.map_or(0, |word| word.line);
        self.program.nodes.push(Node {
            kind,
            file: self.file,
            line,
        });
        self.program.nodes.len() - 1
    }

    fn add_member(&mut self, table: NodeId, name: &'a str) -> NodeId {
        self.add(Kind::Member {
            table,
            name,
            access: Access::Read,
        })
    }

    fn declare(&mut self, name: &'a str) -> NodeId {
        let local = self.add(Kind::Local {
            name,
            outer: self.scope,
        });
        self.scope = Some(local);
        local
    }

    fn assign(&mut self, targets: &[NodeId], values: &[NodeId]) {
        for (index, &target) in targets.iter().enumerate() {
            if let Kind::Global { access, .. } | Kind::Member { access, .. } =
                &mut self.program.nodes[target].kind
            {
                *access = Access::Write;
            }
            let value = match values.get(index) {
                Some(&value) => value,
                None if values.is_empty() => self.add(Kind::Other),
                None => self.add(Kind::Unknown),
            };
            self.add(Kind::Assignment { target, value });
        }
    }
}

/// Statements.
impl Parser<'_, '_> {
    fn read_block(&mut self, end: &str) -> Option<()> {
        self.read_statements()?;
        self.expect(end)
    }

    fn read_statements(&mut self) -> Option<()> {
        while !BLOCK_ENDS.contains(&self.peek(0)) {
            if self.accept("local") {
                self.read_local()?;
            } else {
                // The variables of any other statement end with it.
                let outer = self.scope;
                self.read_statement()?;
                self.scope = outer;
            }
        }
        Some(())
    }

    fn read_statement(&mut self) -> Option<()> {
        match self.advance() {
            ";" | "break" => {}
            // The rest of `::label::`.
            ":" => self.at += 4,
            "goto" if matches!(self.peek_token(), Some(Token::Name(_))) => self.at += 1,
            "do" => self.read_block("end")?,
            // Its body follows as a statement `do`.
            "while" => {
                self.read_expression()?;
            }
            "repeat" => {
                self.read_block("until")?;
                self.read_expression()?;
            }
            "if" => self.read_if()?,
            "for" => self.read_for()?,
            "function" => self.read_named_function()?,
            "return" if self.peek(0) == ";" || BLOCK_ENDS.contains(&self.peek(0)) => {}
            "return" => {
                let values = self.read_list(Self::read_expression)?;
                self.assign(&[self.result], &values);
            }
            _ => {
                self.at -= 1;
                let targets = self.read_list(Self::read_path)?;
                if self.accept("=") {
                    let values = self.read_list(Self::read_expression)?;
                    self.assign(&targets, &values);
                }
            }
        }
        Some(())
    }

    fn read_local(&mut self) -> Option<()> {
        if self.accept("function") {
            self.declare(self.peek(0));
            return self.read_named_function();
        }
        let names = self.read_list(Self::read_name)?;
        let values = if self.accept("=") {
            self.read_list(Self::read_expression)?
        } else {
            Vec::new()
        };
        let locals: Vec<_> = names.into_iter().map(|name| self.declare(name)).collect();
        self.assign(&locals, &values);
        Some(())
    }

    fn read_if(&mut self) -> Option<()> {
        let outer = self.scope;
        loop {
            self.read_expression()?;
            self.expect("then")?;
            self.read_statements()?;
            self.scope = outer;
            if !self.accept("elseif") {
                self.accept("else");
                return self.read_block("end");
            }
        }
    }

    fn read_for(&mut self) -> Option<()> {
        let names = self.read_list(Self::read_name)?;
        // `=` or `in`
        self.advance();
        let lists_elements = matches!(self.peek(0), "pairs" | "ipairs");
        let values = self.read_list(Self::read_expression)?;
        let locals: Vec<_> = names.into_iter().map(|name| self.declare(name)).collect();
        if lists_elements
            && let Kind::Call { arguments, .. } = self.program.kind(values[0])
            && let [table] = arguments[..]
        {
            let element = self.add(Kind::Element(table));
            self.assign(&locals[1..], &[element]);
        } else {
            let unknown = self.add(Kind::Unknown);
            self.assign(&locals, &[unknown]);
        }
        self.expect("do")?;
        self.read_block("end")
    }

    fn read_named_function(&mut self) -> Option<()> {
        let mut target = self.read_variable()?;
        let mut is_method = false;
        while matches!(self.peek(0), "." | ":") {
            is_method = self.advance() == ":";
            let name = self.read_name()?;
            target = self.add_member(target, name);
        }
        let function = self.read_function(is_method.then_some("self"))?;
        self.assign(&[target], &[function]);
        Some(())
    }
}

/// Expressions.
impl<'a> Parser<'a, '_> {
    fn read_expression(&mut self) -> Option<NodeId> {
        let mut value = self.read_conjunction()?;
        while self.accept("or") {
            let fallback = self.read_conjunction()?;
            value = self.add(Kind::Either(value, fallback));
        }
        Some(value)
    }

    /// Only the last operand of `and` can be the result and have members.
    fn read_conjunction(&mut self) -> Option<NodeId> {
        let mut value = self.read_operand()?;
        while self.peek(0) == "and" || OPERATORS.contains(&self.peek(0)) {
            let operator = self.advance();
            let right = self.read_operand()?;
            value = match (operator, self.program.kind(right)) {
                ("and", _) => right,
                ("..", &Kind::Text(text)) => self.add(Kind::Suffix(text)),
                _ => self.add(Kind::Other),
            };
        }
        Some(value)
    }

    fn read_operand(&mut self) -> Option<NodeId> {
        match (self.peek(0), self.peek_token()?) {
            // The tokenizer splits the number `.5`.
            ("not" | "-" | "#" | ".", _) => {
                self.advance();
                self.read_operand()?;
                Some(self.add(Kind::Other))
            }
            ("nil" | "true" | "false", _) | (_, Token::Other) => {
                self.advance();
                Some(self.add(Kind::Other))
            }
            ("function", _) => {
                self.advance();
                self.read_function(None)
            }
            ("{", _) => self.read_table(),
            (_, Token::Text(_)) => {
                let text = self.advance().trim_matches(['"', '\'', '[', ']']);
                Some(self.add(Kind::Text(text)))
            }
            _ => self.read_path(),
        }
    }

    fn read_variable(&mut self) -> Option<NodeId> {
        let name = self.read_name()?;
        let local = self
            .program
            .list_locals(self.scope)
            .find(|(_, local)| *local == name);
        if let Some((local, _)) = local {
            return Some(local);
        }
        let access = match [-3, -2, 0, 1].map(|offset| self.peek(offset)) {
            ["type", "(", ")", _] => Access::Probe,
            [target, "=", "or", _] if target == name => Access::Probe,
            [_, _, "==" | "~=", "nil"]
            | [
                _,
                "if" | "elseif" | "not" | "and" | "=" | "(" | "return",
                "then" | "and" | "or",
                _,
            ] => Access::Test,
            _ => Access::Read,
        };
        Some(self.add(Kind::Global {
            name,
            scope: self.scope,
            access,
        }))
    }

    /// Reads a variable or parentheses, with the members and calls that follow.
    fn read_path(&mut self) -> Option<NodeId> {
        let mut value = match self.peek(0) {
            "(" => self.read_enclosed(")")?,
            _ => self.read_variable()?,
        };
        loop {
            value = match (self.peek(0), self.peek_token()) {
                (".", _) => self.read_member(value)?,
                ("[", _) => self.read_index(value)?,
                // Two colons begin a label.
                (":", _) if self.peek(1) != ":" => {
                    let method = self.read_member(value)?;
                    self.read_call(method, vec![value])?
                }
                ("(" | "{", _) | (_, Some(Token::Text(_))) => self.read_call(value, Vec::new())?,
                _ => return Some(value),
            };
        }
    }

    fn read_enclosed(&mut self, closing: &str) -> Option<NodeId> {
        self.advance();
        let value = self.read_expression()?;
        self.expect(closing)?;
        Some(value)
    }

    fn read_member(&mut self, table: NodeId) -> Option<NodeId> {
        self.advance();
        let name = self.read_name()?;
        Some(self.add_member(table, name))
    }

    fn read_index(&mut self, table: NodeId) -> Option<NodeId> {
        let key = self.read_enclosed("]")?;
        Some(match *self.program.kind(key) {
            Kind::Text(name) => self.add_member(table, name),
            _ => self.add(Kind::Element(table)),
        })
    }

    fn read_call(&mut self, function: NodeId, mut arguments: Vec<NodeId>) -> Option<NodeId> {
        if !self.accept("(") {
            arguments.push(self.read_operand()?);
        } else if !self.accept(")") {
            arguments.extend(self.read_list(Self::read_expression)?);
            self.expect(")")?;
        }
        Some(self.add(Kind::Call {
            function,
            arguments,
        }))
    }

    fn read_table(&mut self) -> Option<NodeId> {
        self.advance();
        let table = self.add(Kind::Table);
        while !self.accept("}") {
            let target = if self.peek(0) == "[" {
                self.read_index(table)?
            } else if self.peek(1) == "=" {
                let name = self.read_name()?;
                self.add_member(table, name)
            } else {
                self.add(Kind::Element(table))
            };
            self.accept("=");
            let value = self.read_expression()?;
            self.assign(&[target], &[value]);
            if matches!(self.peek(0), "," | ";") {
                self.advance();
            }
        }
        Some(table)
    }

    fn read_function(&mut self, implicit_parameter: Option<&'a str>) -> Option<NodeId> {
        let outer_scope = self.scope;
        let outer_result = self.result;
        let mut parameters = Vec::from_iter(implicit_parameter.map(|name| self.declare(name)));
        self.expect("(")?;
        while !self.accept(")") {
            if !self.accept("...") {
                let name = self.read_name()?;
                parameters.push(self.declare(name));
            }
            self.accept(",");
        }

        let result = self.add(Kind::Result);
        self.result = result;
        self.read_block("end")?;
        self.scope = outer_scope;
        self.result = outer_result;
        Some(self.add(Kind::Function { parameters, result }))
    }
}
