//! What went wrong on a node: a code, a message for people, and facts for programs.

use std::fmt::Display;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::codes::Code;
use crate::fault::Fault;
use crate::proto::v1;

/// A stable code and an error message, where possible that of Kong or the system.
#[derive(Clone, Debug, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Failure {
    pub code: Code,
    pub message: String,
    /// Agents send these with their status. They are neither stored nor replicated, so the state
    /// machine must not use them. They are boxed because few failures have any.
    #[serde(skip)]
    pub facts: Option<Box<FailureFacts>>,
}

/// Values that a failure's message names, so that no code has to parse it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailureFacts {
    /// The plugins that are in use, but not enabled or not loaded.
    pub plugins: Vec<String>,
    /// The version of Kong that has replaced the running one on the disk.
    pub kong_on_disk: String,
    /// For a configuration that was changed without kctl: the arguments that name it in `kctl
    /// config set --restore`.
    pub restore: Vec<String>,
    /// That change leaves routes without authentication.
    pub opens_routes: bool,
}

impl Failure {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            facts: None,
        }
    }

    /// An error about a file or directory, with the message `PATH: WHY`.
    pub fn at_path(code: Code, path: &Path, why: impl Display) -> Self {
        Fault::at_path(code, path, why).into()
    }

    #[must_use]
    pub fn with_plugins(mut self, plugins: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.facts.get_or_insert_default().plugins = plugins.into_iter().map(Into::into).collect();
        self
    }

    #[must_use]
    pub fn with_kong_on_disk(mut self, version: String) -> Self {
        self.facts.get_or_insert_default().kong_on_disk = version;
        self
    }

    /// The facts as the public API shows them.
    pub fn facts_view(&self) -> Option<v1::ProblemFacts> {
        self.facts.as_ref().map(|facts| v1::ProblemFacts {
            plugins: facts.plugins.clone(),
            kong_on_disk: facts.kong_on_disk.clone(),
            restore: facts.restore.clone(),
            opens_routes: facts.opens_routes,
            ..v1::ProblemFacts::default()
        })
    }
}

/// Ignores the facts, which only repeat the message. So a failure equals its stored copy.
impl PartialEq for Failure {
    fn eq(&self, other: &Self) -> bool {
        self.code == other.code && self.message == other.message
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Self::new(fault.code, fault.message)
    }
}

impl From<Failure> for v1::Condition {
    fn from(failure: Failure) -> Self {
        Self {
            facts: failure.facts_view(),
            code: failure.code.into(),
            message: failure.message,
        }
    }
}
