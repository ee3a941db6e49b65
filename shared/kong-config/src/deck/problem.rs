//! What is wrong with a decK file: the place, the reason, and the next thing to do.

use std::collections::BTreeSet;
use std::fmt;

use kctl_protocol::codes::Code;
use serde::Serialize;

/// The file cannot be read as a whole: encoding, YAML syntax, size, or it is no decK file.
pub const FILE_INVALID: Code = Code::CONFIG_FILE_INVALID;
/// Two files contradict each other, for example with two workspaces.
pub const FILES_CONFLICT: Code = Code::CONFIG_FILES_CONFLICT;
/// An expression `${{ … }}` cannot be evaluated, for example because its variable is not set.
pub const TEMPLATE: Code = Code::CONFIG_TEMPLATE;
/// decK and Kong know no such field.
pub const FIELD_UNKNOWN: Code = Code::CONFIG_FIELD_UNKNOWN;
/// The value has another type than the field.
pub const FIELD_TYPE: Code = Code::CONFIG_FIELD_TYPE;
/// The field lacks a value, or its value is ambiguous.
pub const FIELD_INVALID: Code = Code::CONFIG_FIELD_INVALID;
/// Kong rejects the tag.
pub const TAG_INVALID: Code = Code::CONFIG_TAG_INVALID;
/// decK knows the field, kctl does not support it.
pub const UNSUPPORTED: Code = Code::CONFIG_UNSUPPORTED;

/// The path of a field in a problem that names only a file and a line.
pub(super) const NO_PATH: &str = "";

/// Reported at most. A file that is not a decK file at all could otherwise have a problem in every
/// line.
const MAX_PROBLEMS: usize = 100;

/// A position in one of the files.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct FilePosition {
    /// The name that the caller gave the file.
    pub file: String,
    /// Counted from 1, in the file as it is on disk, before templates are evaluated.
    pub line: usize,
    /// For example `services[0].plugins[1].config.redis.host`; empty for the file itself.
    pub path: String,
}

impl fmt::Display for FilePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)?;
        if self.path.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.path)
        }
    }
}

/// One thing that the user has to correct. Messages never quote values of a configuration, which
/// may be secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{place}: {message}")]
pub struct DeckProblem {
    /// Stable: one of the constants of this module.
    pub code: Code,
    pub place: FilePosition,
    /// What is wrong and why, in lower case.
    pub message: String,
    /// What to do next.
    pub hint: String,
}

/// A line of one of the files, small enough to be kept for every value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileLine {
    /// The index of the file among those that are read together.
    pub file: u32,
    pub line: u32,
}

/// A problem that ends the reading of a file.
#[derive(Debug)]
pub(crate) struct FatalError {
    pub message: String,
    pub hint: &'static str,
}

impl FatalError {
    pub fn new(message: impl Into<String>, hint: &'static str) -> Self {
        let message = message.into();
        Self { message, hint }
    }
}

pub(crate) fn fail<T>(message: &str, hint: &'static str) -> Result<T, FatalError> {
    Err(FatalError::new(message, hint))
}

/// The problems found so far.
#[derive(Debug)]
pub(super) struct DeckProblems<'a> {
    file_names: Vec<&'a str>,
    problems: Vec<(FileLine, DeckProblem)>,
    muted_lines: BTreeSet<FileLine>,
}

impl<'a> DeckProblems<'a> {
    pub fn new(file_names: impl Iterator<Item = &'a str>) -> Self {
        Self {
            file_names: file_names.collect(),
            problems: Vec::new(),
            muted_lines: BTreeSet::new(),
        }
    }

    pub fn place(&self, at: FileLine, path: &str) -> FilePosition {
        let file = self
            .file_names
            .get(at.file as usize)
            .copied()
            .unwrap_or_default();
        FilePosition {
            file: file.to_owned(),
            line: at.line as usize,
            path: path.to_owned(),
        }
    }

    pub fn add(
        &mut self,
        code: Code,
        at: FileLine,
        path: &str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        if !self.is_full() && !self.muted_lines.contains(&at) {
            let problem = DeckProblem {
                code,
                place: self.place(at, path),
                message: message.into(),
                hint: hint.into(),
            };
            self.problems.push((at, problem));
        }
    }

    /// Adds a problem of the file that belongs to no field.
    pub fn add_to_line(&mut self, at: FileLine, message: &str, hint: &str) {
        self.add(FILE_INVALID, at, NO_PATH, message, hint);
    }

    pub fn add_fatal(&mut self, at: FileLine, path: &str, error: FatalError) {
        self.add(FILE_INVALID, at, path, error.message, error.hint);
    }

    pub fn add_unknown_field(&mut self, at: FileLine, path: &str, hint: String) {
        self.add(FIELD_UNKNOWN, at, path, "unknown field", hint);
    }

    pub fn add_nameless_plugin(&mut self, at: FileLine, path: &str) {
        self.add(
            FIELD_INVALID,
            at,
            path,
            "a plugin has no name",
            "add name: NAME",
        );
    }

    /// Ignores later problems of lines whose value is unknown, because they would only be
    /// consequences.
    pub fn mute(&mut self, lines: Vec<FileLine>) {
        self.muted_lines.extend(lines);
    }

    /// Whether further problems would go unreported.
    pub fn is_full(&self) -> bool {
        self.problems.len() >= MAX_PROBLEMS
    }

    pub fn is_empty(&self) -> bool {
        self.problems.is_empty()
    }

    /// All problems in the order of the files.
    pub fn into_sorted(mut self) -> Vec<DeckProblem> {
        self.problems.sort_by_key(|(at, _)| *at);
        self.problems
            .into_iter()
            .map(|(_, problem)| problem)
            .collect()
    }
}
