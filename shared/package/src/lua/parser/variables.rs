//! Tracks, while a file is parsed, which variable a name means and where it was last assigned.

use std::collections::BTreeMap;

use crate::lua::program::{NodeId, Variable};

/// The last assignment to each variable.
pub(super) type Assignments<'a> = BTreeMap<Variable<'a>, NodeId>;

#[derive(Default)]
pub(super) struct Variables<'a> {
    /// The name and declaration of each local in scope, the innermost last.
    locals: Vec<(&'a str, NodeId)>,
    /// The same by name, so that thousands of locals do not slow down a lookup.
    locals_by_name: BTreeMap<&'a str, Vec<NodeId>>,
    outside_branches: Assignments<'a>,
    /// The assignments in each open branch of an `if`, the innermost last.
    branches: Vec<Assignments<'a>>,
}

impl<'a> Variables<'a> {
    pub fn declare(&mut self, name: &'a str, local: NodeId) {
        self.locals.push((name, local));
        self.locals_by_name.entry(name).or_default().push(local);
    }

    pub fn last_local(&self) -> Option<NodeId> {
        self.locals.last().map(|(_, local)| *local)
    }

    pub fn forget_locals_after(&mut self, last_kept: Option<NodeId>) {
        while let Some((name, _)) = self.locals.pop_if(|(_, local)| Some(*local) != last_kept) {
            self.locals_by_name.entry(name).or_default().pop();
        }
    }

    pub fn resolve(&self, name: &'a str) -> Variable<'a> {
        match self
            .locals_by_name
            .get(name)
            .and_then(|locals| locals.last())
        {
            Some(local) => Variable::Local(*local),
            None => Variable::Global(name),
        }
    }

    pub fn assign(&mut self, variable: Variable<'a>, assignment: NodeId) {
        let innermost = self
            .branches
            .last_mut()
            .unwrap_or(&mut self.outside_branches);
        innermost.insert(variable, assignment);
    }

    pub fn last_assignment(&self, variable: Variable<'a>) -> Option<NodeId> {
        let in_branch = self
            .branches
            .iter()
            .rev()
            .find_map(|branch| branch.get(&variable));
        in_branch.or(self.outside_branches.get(&variable)).copied()
    }

    pub fn open_branch(&mut self) {
        self.branches.push(Assignments::new());
    }

    /// Takes the assignments of the branch away, because the next branch must not see them.
    pub fn close_branch(&mut self) -> Assignments<'a> {
        self.branches.pop().unwrap_or_default()
    }
}
