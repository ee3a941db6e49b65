//! The parsed files of a package, and positions in them. A `file` is an index into their list.

use kctl_package::lua::{NodeId, Program, add_file};

/// A position in one of the package's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub file: usize,
    pub byte: usize,
}

/// A file of the package, with a path such as `kong/plugins/x/handler.lua`.
pub(super) struct Chunk<'a> {
    pub path: &'a str,
    pub source: &'a [u8],
    /// Empty unless it is a file of Lua.
    pub program: Program<'a>,
}

impl<'a> Chunk<'a> {
    pub fn new((path, source): &'a (String, Vec<u8>)) -> Self {
        let mut program = Program::default();
        if path.ends_with(".lua") {
            add_file(&mut program, path, source);
        }
        Self {
            path,
            source,
            program,
        }
    }

    /// The line on which an expression begins.
    pub fn first_line(&self, node: NodeId) -> usize {
        let before = &self.source[..self.program.nodes[node].bytes.start];
        before.split(|byte| *byte == b'\n').count()
    }

    /// The byte at which the text of a string begins; `None` if escapes make the source differ.
    pub fn find_start_of_text(&self, node: NodeId) -> Option<usize> {
        let text = self.program.text(node)?;
        let bytes = &self.program.nodes[node].bytes;
        let literal = &self.source[bytes.clone()];
        // A long string opens with `[[` or `[==[`.
        let quote_length = match literal.strip_prefix(b"[") {
            Some(rest) => rest.iter().position(|byte| *byte == b'[')? + "[[".len(),
            None => "'".len(),
        };
        literal[quote_length..]
            .starts_with(text.as_bytes())
            .then_some(bytes.start + quote_length)
    }
}

/// The index of the file that `require` finds for a module.
pub(super) fn file_of(chunks: &[Chunk<'_>], module: &str) -> Option<usize> {
    let path = module.replace('.', "/");
    let paths = [format!("{path}.lua"), format!("{path}/init.lua")];
    paths
        .iter()
        .find_map(|path| chunks.iter().position(|chunk| chunk.path == path))
}
