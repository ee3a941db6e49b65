//! The problems that stop a change of plugin configurations, as the output shows them.

use kctl_client::CliError;
use kctl_kong_config::deck::{DeckProblem, FilePosition};
use kctl_kong_config::patch::NotARecord;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde::Serialize;

pub(crate) const NEW_PLAN: &str = "make a new plan: kctl diff -f FILE --plan-out PLAN";

/// The line that follows a list of problems.
pub const UNCHANGED: &str = "nothing was changed\n";

#[derive(Debug, Serialize)]
pub struct ProblemOutput {
    pub code: Code,
    pub message: String,
    #[serde(flatten)]
    pub place: FilePosition,
    pub hint: String,
    /// The problem is a missing route, service or consumer that decK will create from the files.
    #[serde(skip)]
    pub awaits_deck: bool,
}

/// Shows how to write each type on the command line, for the field at `path`.
pub fn explain_quoting(path: &str) -> String {
    let path = path.trim_prefix("config.");
    // An assignment sets a whole list, not one element.
    let names: Vec<_> = path
        .split('.')
        .take_while(|part| part.parse::<usize>().is_err())
        .collect();
    let field = names.join(".");
    format!(
        r#"Write a string as '{field}="123"', a list as '{field}=["a","b"]', a number as {field}=5."#
    )
}

pub fn outdated(what: &str) -> Fault {
    Fault::new(
        Code::CONFIG_PLAN_OUTDATED,
        format!("{what} changed since the plan was made"),
    )
    .hint(NEW_PLAN)
}

impl From<DeckProblem> for ProblemOutput {
    fn from(problem: DeckProblem) -> Self {
        Self {
            code: problem.code,
            message: problem.message,
            place: problem.place,
            hint: problem.hint,
            awaits_deck: false,
        }
    }
}

impl From<Fault> for ProblemOutput {
    fn from(fault: Fault) -> Self {
        Self {
            code: fault.code,
            message: fault.message,
            hint: fault.hint,
            awaits_deck: false,
            place: FilePosition::default(),
        }
    }
}

impl ProblemOutput {
    pub fn from_read_error(file: String, error: &std::io::Error) -> Self {
        let (message, hint) = match error.kind() {
            std::io::ErrorKind::FileTooLarge => (error.to_string(), "split the file"),
            _ => (format!("cannot read the file: {error}"), "check the path"),
        };
        Self {
            code: Code::CONFIG_FILE_INVALID,
            message,
            place: FilePosition {
                file,
                ..FilePosition::default()
            },
            hint: hint.into(),
            awaits_deck: false,
        }
    }
}

pub fn reject_path(error: NotARecord) -> CliError {
    CliError::usage(
        Code::CONFIG_FIELD_INVALID,
        error.to_string(),
        "see kctl config get",
    )
}
