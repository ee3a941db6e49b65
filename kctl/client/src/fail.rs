//! How a command fails: the error message and the exit code.

use std::fmt::Display;

use kctl_protocol::codes::{Class, Code};
use kctl_protocol::fault::Fault;
use kctl_source::FetchError;

#[derive(Debug)]
pub enum CliError {
    Fault(Fault),
    /// Wrong use of the command line.
    Usage(Fault),
    /// The operation ended but failed; the details are already printed.
    OperationFailed,
    /// The linter found errors; they are already printed.
    LintErrors,
    /// Still in progress after --timeout.
    Unfinished,
    Interrupted,
    /// The reader of standard output has closed it.
    OutputClosed,
    /// `kctl doctor` found problems, or a diff found differences; they are already printed.
    ProblemsFound {
        errors: bool,
    },
}

pub type CommandOutcome<T = ()> = Result<T, CliError>;

/// The exit code if no member answers, or the cluster has no leader.
const NO_MEMBERS: u8 = 7;

/// Every exit code with its meaning, for `docs/reference/cli.md`.
pub const EXIT_CODES: [(u8, &str); 12] = [
    (0, "Done. From `kctl doctor`: nothing found."),
    (
        1,
        "An error without an exit code of its own. From `plugin lint`: Kong would refuse the \
         plugin; from `doctor`: errors found; from `audit verify`: the chain is broken.",
    ),
    (
        2,
        "`kctl doctor` found warnings, but no errors; `kctl diff` or `plugin diff` with \
         `--exit-code` found differences.",
    ),
    (
        3,
        "The operation ended, but not as requested: it failed, was aborted, or succeeded without \
         some node or configuration.",
    ),
    (
        4,
        "Credentials are missing, are no longer valid, or do not permit the request.",
    ),
    (
        5,
        "Not found: no such plugin, node, group, operation, member, change or code.",
    ),
    (
        6,
        "The current state of the cluster forbids the request, e.g. `PLUGIN_BUSY` or `DOWNGRADE`.",
    ),
    (
        7,
        "No member answers, or the cluster has no leader or no quorum.",
    ),
    (
        8,
        "Still in progress after `--timeout`; the operation continues.",
    ),
    (
        64,
        "Wrong usage: an unknown option, no target, or no consent without a terminal.",
    ),
    (
        130,
        "Interrupted with Ctrl-C; a running operation continues.",
    ),
    (141, "The reader of standard output closed it, e.g. `head`."),
];

impl From<Fault> for CliError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<FetchError> for CliError {
    fn from(error: FetchError) -> Self {
        match error {
            FetchError::Fault(fault) => Self::Fault(fault),
            FetchError::Usage(fault) => Self::Usage(fault),
        }
    }
}

impl From<std::io::Error> for CliError {
    fn from(e: std::io::Error) -> Self {
        Self::Fault(Fault::new(Code::IO, e.to_string()))
    }
}

impl CliError {
    pub fn usage(code: Code, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Usage(Fault::new(code, message).hint(hint))
    }

    /// For an error while a change is followed. If the members are lost, the hint says that the
    /// change goes on, and that `command` follows it.
    #[must_use]
    pub fn while_following(self, command: impl Display) -> Self {
        match self {
            Self::Fault(fault) if exit_code(&fault) == NO_MEMBERS => {
                Self::Fault(fault.hint(format!(
                    "the change continues once a majority of members runs; to follow it: {command}"
                )))
            }
            other => other,
        }
    }

    /// The exit code; [`EXIT_CODES`] has the meaning of each.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::OperationFailed => 3,
            Self::LintErrors | Self::ProblemsFound { errors: true } => 1,
            Self::ProblemsFound { errors: false } => 2,
            Self::Unfinished => 8,
            Self::Interrupted => 130,
            // The code with which a shell reports a program that SIGPIPE ended.
            Self::OutputClosed => 141,
            Self::Usage(_) => 64,
            Self::Fault(fault) => exit_code(fault),
        }
    }
}

fn exit_code(fault: &Fault) -> u8 {
    match (&fault.code, fault.code.class()) {
        (Code::TARGET_REQUIRED, _) => 64,
        // Of the temporary failures, only this one means that no member answered.
        (Code::UNREACHABLE, _) | (_, Class::Unavailable) => NO_MEMBERS,
        (_, Class::NotFound) => 5,
        (_, Class::Conflict) => 6,
        (_, Class::Denied | Class::Unauthenticated) => 4,
        (_, Class::General | Class::Temporary | Class::Exhausted | Class::Internal) => 1,
    }
}

#[cfg(test)]
mod tests {
    use kctl_protocol::codes;

    use super::*;

    #[test]
    fn only_an_unavailable_control_plane_exits_with_7() {
        let codes = [
            Code::UNREACHABLE,
            Code::NO_QUORUM,
            Code::AGENT_UNREACHABLE,
            Code::MEMBER_UNREACHABLE,
        ];
        assert_eq!(
            codes.map(|code| exit_code(&Fault::new(code, ""))),
            [7, 7, 1, 1]
        );
    }

    #[test]
    fn every_exit_code_is_documented() {
        let errors = [
            CliError::OperationFailed,
            CliError::LintErrors,
            CliError::ProblemsFound { errors: true },
            CliError::ProblemsFound { errors: false },
            CliError::Unfinished,
            CliError::Interrupted,
            CliError::OutputClosed,
            CliError::usage(Code::CONSENT_REQUIRED, "", ""),
        ];
        let faults = codes::all().map(|entry| CliError::Fault(Fault::new(entry.code.clone(), "")));
        for error in errors.into_iter().chain(faults) {
            let code = error.exit_code();
            assert!(
                EXIT_CODES.iter().any(|(known, _)| *known == code),
                "{error:?} ends with {code}"
            );
        }
    }
}
