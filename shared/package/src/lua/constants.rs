//! Finds the constants of a program: string literals, variables that hold a constant, and `..`
//! between constants.
//!
//! Packing chooses files by the constants in `require`. To understand more expressions here would
//! change the digests of existing plugins.

use std::rc::Rc;

use super::program::{NodeId, Program, SyntaxKind, SyntaxNode};

/// Bytes of a constant: a file may double one with each line, and no name or version is this long.
pub(super) const MAX_CONSTANT: usize = 256;

/// The text of each node that is a constant, or assigns one.
pub(super) struct Constants(Vec<Option<Rc<str>>>);

impl Constants {
    pub fn of(program: &Program<'_>) -> Self {
        let mut constants = Self(Vec::with_capacity(program.nodes.len()));
        for node in 0..program.nodes.len() {
            let text = constants.evaluate(program, node);
            constants.0.push(text);
        }
        constants
    }

    pub fn get(&self, node: NodeId) -> Option<&str> {
        self.0[node].as_deref()
    }

    fn evaluate(&self, program: &Program<'_>, node: NodeId) -> Option<Rc<str>> {
        let SyntaxNode { kind, context, .. } = &program.nodes[node];
        match *kind {
            SyntaxKind::Text(ref text) if text.len() <= MAX_CONSTANT => Some(text.as_str().into()),
            SyntaxKind::Concat(ref parts) => self.join(parts),
            SyntaxKind::LocalUse { .. } | SyntaxKind::Global { .. } => {
                self.0[program.last_assignment(node)?].clone()
            }
            // After `if debug then version = version .. "-dev" end`, either value is possible.
            SyntaxKind::Assignment { target, value, .. }
                if context.is_in_if && extends_variable(program, target, value) =>
            {
                None
            }
            SyntaxKind::Assignment { value, .. } => self.0[value].clone(),
            _ => None,
        }
    }

    fn join(&self, parts: &[NodeId]) -> Option<Rc<str>> {
        let mut text = String::new();
        for part in parts {
            text += self.get(*part)?;
            if text.len() > MAX_CONSTANT {
                return None;
            }
        }
        Some(text.into())
    }
}

fn extends_variable(program: &Program<'_>, target: NodeId, value: NodeId) -> bool {
    match (program.variable(target), program.kind(value)) {
        (Some(variable), SyntaxKind::Concat(parts)) => parts
            .iter()
            .any(|part| program.variable(*part) == Some(variable)),
        _ => false,
    }
}
