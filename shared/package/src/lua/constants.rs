//! Finds the constants of a program: string literals, variables that hold a constant, and `..`
//! between constants.
//!
//! Packing chooses files by the constants in `require`. To understand more expressions here would
//! change the digests of existing plugins.

use std::rc::Rc;

use super::program::{NodeId, Program, SyntaxKind, SyntaxNode};

/// The longest constant, in bytes. No name or version is this long, and without a limit each line
/// `a = a .. a` would double the memory.
pub(super) const MAX_CONSTANT: usize = 256;

pub(super) struct Constants {
    /// For each node of the parsed program: its text, if it is a constant or assigns one.
    texts: Vec<Option<Rc<str>>>,
}

impl Constants {
    pub fn of(program: &Program<'_>) -> Self {
        let texts = Vec::with_capacity(program.nodes.len());
        let mut constants = Self { texts };
        // A node refers only to earlier nodes, so their texts are known when it is evaluated.
        for node in 0..program.nodes.len() {
            let text = constants.evaluate(program, node);
            constants.texts.push(text);
        }
        constants
    }

    pub fn get(&self, node: NodeId) -> Option<&str> {
        self.texts[node].as_deref()
    }

    fn evaluate(&self, program: &Program<'_>, node: NodeId) -> Option<Rc<str>> {
        let SyntaxNode { kind, context, .. } = &program.nodes[node];
        match *kind {
            SyntaxKind::Text(ref text) if text.len() <= MAX_CONSTANT => Some(text.as_str().into()),
            SyntaxKind::Concat(ref parts) => self.join(parts),
            SyntaxKind::LocalUse { .. } | SyntaxKind::Global { .. } => {
                self.texts[program.last_assignment(node)?].clone()
            }
            // After `if debug then version = version .. "-dev" end`, either value is possible.
            SyntaxKind::Assignment { target, value, .. }
                if context.is_in_if && extends_variable(program, target, value) =>
            {
                None
            }
            SyntaxKind::Assignment { value, .. } => self.texts[value].clone(),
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
