//! Parsed Lua: a flat list of expressions and assignments, the nodes.
//!
//! A node comes after all nodes that it refers to, and statements have the order of the source. So
//! one loop over the nodes can evaluate them, without recursion. `local a = "x" f(a)` becomes:
//!
//! ```text
//! 0 Result
//! 1 Text("x")
//! 2 Local { name: "a" }
//! 3 Assignment { target: 2, value: 1 }
//! 4 Global { name: "f" }
//! 5 LocalUse { local: 2, assignment: 3 }
//! 6 Call { function: 4, arguments: [5] }
//! ```

use std::iter::from_fn;
use std::ops::Range;

/// An index into [`Program::nodes`].
pub type NodeId = usize;

/// The nodes of one or more files. Each file begins with its [`SyntaxKind::Result`].
#[derive(Debug, Default)]
pub struct Program<'a> {
    pub nodes: Vec<SyntaxNode<'a>>,
}

#[derive(Debug)]
pub struct SyntaxNode<'a> {
    pub kind: SyntaxKind<'a>,
    pub file: &'a str,
    /// The line of its last token, from 1.
    pub line: usize,
    /// For an expression, its bytes in the file. For any other node, the bytes of the token that
    /// the parser had just read.
    pub bytes: Range<usize>,
    pub context: SyntaxContext,
}

/// What surrounds a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyntaxContext {
    /// The [`SyntaxKind::Result`] of the innermost function, or else of the file.
    pub result: NodeId,
    pub is_in_function: bool,
    /// Anywhere between an `if` and its `end`.
    pub is_in_if: bool,
    /// How many table constructors enclose the node.
    pub table_depth: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameUse {
    Read,
    /// A read that only tests the value, as in `if x then`.
    Test,
    /// A read that allows for the value to be `nil`, as in `type(x)` or `x = x or 1`.
    AllowsNil,
    Write,
}

/// Identifies a variable within a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Variable<'a> {
    /// By its declaration.
    Local(NodeId),
    Global(&'a str),
}

#[derive(Debug)]
pub enum SyntaxKind<'a> {
    /// An expression whose value does not matter, such as a sum.
    Other,
    /// A value that the analysis does not track, such as the second result of a call.
    Unknown,
    Nil,
    /// `...`
    Varargs,
    /// A string literal, with its escapes decoded.
    Text(String),
    /// `a .. b .. c`
    Concat(Vec<NodeId>),
    /// The declaration of a variable or parameter.
    Local {
        name: &'a str,
        /// The nearest earlier `Local` that is still in scope. These links form a list of all
        /// visible variables.
        outer: Option<NodeId>,
    },
    LocalUse {
        local: NodeId,
        /// See [`Program::last_assignment`].
        assignment: Option<NodeId>,
    },
    Global {
        name: &'a str,
        /// The innermost `Local` in scope, where the list of the visible variables begins.
        scope: Option<NodeId>,
        access: NameUse,
        /// See [`Program::last_assignment`].
        assignment: Option<NodeId>,
    },
    /// `table.name` or `table["name"]`
    Member {
        table: NodeId,
        name: &'a str,
        access: NameUse,
        /// It is written as `["name"]`.
        is_quoted: bool,
    },
    /// A member whose key is no string literal. An item of a list has no `key`.
    Element {
        table: NodeId,
        key: Option<NodeId>,
    },
    /// `a or b`
    Either(NodeId, NodeId),
    /// `a and b`
    Both(NodeId, NodeId),
    Parentheses(NodeId),
    /// A table constructor. Its fields follow as assignments to its members.
    Table,
    Function {
        parameters: Vec<NodeId>,
        result: NodeId,
    },
    /// The first value that a function or a file returns. `return` assigns to it.
    Result,
    /// In `a:f()`, the first argument is `a`.
    Call {
        function: NodeId,
        arguments: Vec<NodeId>,
    },
    Assignment {
        target: NodeId,
        value: NodeId,
        form: Form,
    },
}

/// How an assignment is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// `a = 1` with one target, also after `local` and in a table constructor.
    Single,
    /// `function a() end`
    Definition,
    /// One of several targets, a variable of a loop, an item of a list, or a `return`.
    Other,
}

impl<'a> Program<'a> {
    pub fn kind(&self, node: NodeId) -> &SyntaxKind<'a> {
        &self.nodes[node].kind
    }

    /// The text of a string literal.
    pub fn text(&self, node: NodeId) -> Option<&str> {
        match self.kind(node) {
            SyntaxKind::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The variable that the node declares or uses.
    pub fn variable(&self, node: NodeId) -> Option<Variable<'a>> {
        match *self.kind(node) {
            SyntaxKind::Local { .. } => Some(Variable::Local(node)),
            SyntaxKind::LocalUse { local, .. } => Some(Variable::Local(local)),
            SyntaxKind::Global { name, .. } => Some(Variable::Global(name)),
            _ => None,
        }
    }

    /// The name of a local or global variable. Libraries are recognized by it, because code often
    /// begins with `local ngx = ngx`.
    pub fn variable_name(&self, node: NodeId) -> Option<&'a str> {
        match *self.kind(node) {
            SyntaxKind::Local { name, .. } | SyntaxKind::Global { name, .. } => Some(name),
            SyntaxKind::LocalUse { local, .. } => self.variable_name(local),
            _ => None,
        }
    }

    /// `format` for the variable `format`, for `string.format` and for `text:format`.
    pub fn last_name(&self, node: NodeId) -> Option<&'a str> {
        match *self.kind(node) {
            SyntaxKind::Member {
                name,
                is_quoted: false,
                ..
            } => Some(name),
            _ => self.variable_name(node),
        }
    }

    /// Both names of an expression like `os.exit`.
    pub fn dotted_name(&self, node: NodeId) -> Option<(&'a str, &'a str)> {
        match *self.kind(node) {
            SyntaxKind::Member {
                table,
                name,
                is_quoted: false,
                ..
            } => Some((self.variable_name(table)?, name)),
            _ => None,
        }
    }

    /// For the use of a variable: the nearest assignment to it above, but not one in another branch
    /// of the same `if`. `None` if there is none, or if it has [`Form::Other`].
    pub fn last_assignment(&self, node: NodeId) -> Option<NodeId> {
        let assignment = match *self.kind(node) {
            SyntaxKind::LocalUse { assignment, .. } | SyntaxKind::Global { assignment, .. } => {
                assignment?
            }
            _ => return None,
        };
        match self.kind(assignment) {
            SyntaxKind::Assignment {
                form: Form::Other, ..
            } => None,
            _ => Some(assignment),
        }
    }

    /// The variables that are visible from `scope`, innermost first.
    pub fn list_locals(&self, scope: Option<NodeId>) -> impl Iterator<Item = (NodeId, &'a str)> {
        let mut next = scope;
        from_fn(move || {
            let local = next?;
            let SyntaxKind::Local { name, outer } = *self.kind(local) else {
                return None;
            };
            next = outer;
            Some((local, name))
        })
    }
}
