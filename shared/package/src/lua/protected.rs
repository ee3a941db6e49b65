//! Recognizes the ways in which Lua code tries a module with `pcall` or `xpcall`.

use std::collections::{BTreeMap, BTreeSet};

use super::Require;
use super::tokens::Token::{self, Assign, Name, Sign, Text};

/// Limit for the error handler that precedes the module in an `xpcall`.
const MAX_HANDLER_TOKENS: usize = 128;

/// Returns the indexes of the `function` keywords whose functions only run in a protected call.
pub(super) fn find_functions(tokens: &[Token<'_>]) -> BTreeSet<usize> {
    let mut functions = BTreeSet::new();
    let mut definitions = Vec::new();
    let mut protected = BTreeSet::new();
    let mut called = BTreeSet::new();
    for (at, window) in tokens.windows(3).enumerate() {
        match window {
            [Name("pcall" | "xpcall"), Sign(b'('), Name("function")] => {
                functions.insert(at + 2);
            }
            [Name("pcall" | "xpcall"), Sign(b'('), Name(name)] => {
                protected.insert(*name);
            }
            [Name("function"), Name(name), Sign(b'(')] => definitions.push((*name, at)),
            [Name(name), Assign, Name("function")] => definitions.push((*name, at + 2)),
            [_, Name(name), Sign(b'(')] => {
                called.insert(*name);
            }
            _ => {}
        }
    }
    definitions.retain(|(name, _)| protected.contains(name) && !called.contains(name));
    functions.extend(definitions.into_iter().map(|(_, at)| at));
    functions
}

/// Returns the index of MODULE if the `require` at `at` is part of `pcall(require, MODULE)` or
/// `xpcall(require, handler, MODULE)`.
pub(super) fn find_module_argument(tokens: &[Token<'_>], at: usize) -> Option<usize> {
    if tokens.get(at + 1) != Some(&Sign(b',')) {
        return None;
    }
    match &tokens[..at] {
        [.., Name("pcall"), Sign(b'(')] => Some(at + 2),
        [.., Name("xpcall"), Sign(b'(')] => find_next_argument(tokens, at + 2),
        _ => None,
    }
}

fn find_next_argument(tokens: &[Token<'_>], start: usize) -> Option<usize> {
    let mut depth = 0_usize;
    for (offset, token) in tokens[start..].iter().take(MAX_HANDLER_TOKENS).enumerate() {
        match token {
            Sign(b',') if depth == 0 => return Some(start + offset + 1),
            Sign(b'(' | b'{') | Name("function" | "if" | "do") => depth += 1,
            Sign(b')' | b'}') | Name("end") => depth = depth.checked_sub(1)?,
            _ => {}
        }
    }
    None
}

/// Makes a plain `require` optional if the file tries its module first.
pub(super) fn mark_tried_modules(tokens: &[Token<'_>], requires: &mut [Require]) {
    let mut first_tries = BTreeMap::new();
    for (index, require) in requires.iter().enumerate() {
        if require.is_protected {
            first_tries.entry(require.module.clone()).or_insert(index);
        }
    }
    // A helper or a loop tries a computed name, which may be any other string of the file.
    if let Some(index) = first_tries.remove(&None) {
        for window in tokens.windows(3) {
            if let [before @ .., Text(text)] = window
                && !before.contains(&Name("require"))
            {
                first_tries.entry(Some(text.clone())).or_insert(index);
            }
        }
    }

    for (index, require) in requires.iter_mut().enumerate() {
        if let Some(first_try) = first_tries.get(&require.module) {
            // A function may run after a try that is further down in the file.
            require.optional |= *first_try < index || require.deferred;
        }
    }
}
