//! A plugin's Lua as a graph of expressions, without the order of statements. Each use of a local
//! variable is the node of its declaration.

use std::collections::BTreeMap;
use std::iter::successors;

/// An index into [`Program::nodes`].
pub type NodeId = usize;

#[derive(Debug, Default)]
pub struct Program<'a> {
    pub nodes: Vec<Node<'a>>,
    /// The [`Kind::Result`] of each module's main chunk.
    pub modules: BTreeMap<String, NodeId>,
}

#[derive(Debug)]
pub struct Node<'a> {
    pub kind: Kind<'a>,
    pub file: &'a str,
    pub line: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// A read that only tests the value, as in `if x then`.
    Test,
    /// A read that expects no value, as in `type(x)` or `x = x or 1`.
    Probe,
    Write,
}

#[derive(Debug)]
pub enum Kind<'a> {
    /// An expression whose value does not matter, such as a sum.
    Other,
    /// A value that is not followed, such as the second result of a call.
    Unknown,
    Text(&'a str),
    /// A concatenation that ends with this text.
    Suffix(&'a str),
    /// A variable or parameter. `outer` is the previous one in its scope.
    Local {
        name: &'a str,
        outer: Option<NodeId>,
    },
    /// `scope` is the last local variable that is visible there.
    Global {
        name: &'a str,
        scope: Option<NodeId>,
        access: Access,
    },
    Member {
        table: NodeId,
        name: &'a str,
        access: Access,
    },
    /// A member of this table whose key is not a constant string.
    Element(NodeId),
    /// `a or b`
    Either(NodeId, NodeId),
    Table,
    Function {
        parameters: Vec<NodeId>,
        result: NodeId,
    },
    /// The first value that a function returns.
    Result,
    Call {
        function: NodeId,
        arguments: Vec<NodeId>,
    },
    Assignment {
        target: NodeId,
        value: NodeId,
    },
}

impl<'a> Program<'a> {
    pub fn kind(&self, node: NodeId) -> &Kind<'a> {
        &self.nodes[node].kind
    }

    /// The variables that are visible from `scope`, innermost first.
    pub fn list_locals(&self, scope: Option<NodeId>) -> impl Iterator<Item = (NodeId, &'a str)> {
        let describe = move |node: Option<NodeId>| match *self.kind(node?) {
            Kind::Local { name, outer } => Some((node?, name, outer)),
            _ => None,
        };
        successors(describe(scope), move |(_, _, outer)| describe(*outer))
            .map(|(node, name, _)| (node, name))
    }
}
