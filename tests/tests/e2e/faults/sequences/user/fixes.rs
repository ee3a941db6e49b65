//! Checks the law that every fix that kctl prints is accepted when it is run.
//!
//! If the script does not go on with a fix, it runs as a dry run.

use kctl_tests::exit_code::SUCCESS;

use super::super::checks::suggested_commands;
use super::User;

const UNDO_LABEL: &str = "undo: ";

impl User {
    /// Runs a command as kctl has printed it.
    pub(super) fn run_fix(&mut self, fix: &str) {
        let output = self.try_kctl(&split_fix(fix));
        assert!(
            output.code == SUCCESS,
            "kctl rejects a fix that it has printed\nkctl {fix}\n{output:?}"
        );
    }

    pub(super) fn assert_fix_is_accepted(&mut self, fix: &str) {
        let output = self.run_under_laws(&[&split_fix(fix)[..], &["--dry-run"]].concat());
        assert!(
            output.code == SUCCESS,
            "kctl rejects a fix that it has printed\nkctl {fix} --dry-run\n{output:?}"
        );
    }

    /// Checks the commands that an error offers in place of the rejected one.
    pub(super) fn assert_hint_is_accepted(&mut self, error: &str) {
        for fix in suggested_commands(error).filter(|fix| is_complete_change(fix)) {
            self.assert_fix_is_accepted(fix);
        }
    }
}

/// The command with which an output says that its change can be taken back.
pub fn find_undo_line(output: &str) -> Option<&str> {
    let (_, rest) = output.rsplit_once(&format!(" {UNDO_LABEL}"))?;
    suggested_commands(rest.lines().next()?).next()
}

/// Whether the command only reads.
pub fn is_reading(args: &[&str]) -> bool {
    let has_reading_verb = matches!(
        args,
        ["status" | "history" | "diff", ..] | [_, "list" | "get" | "status", ..]
    );
    has_reading_verb || args.contains(&"--dry-run")
}

/// Whether the command changes something, and has no placeholder such as `NAME`.
fn is_complete_change(fix: &str) -> bool {
    let args = split_fix(fix);
    let has_placeholder = args
        .iter()
        .any(|arg| arg.chars().all(|letter| letter.is_ascii_uppercase()));
    !has_placeholder && !is_reading(&args) && args[0] != "explain"
}

/// Leaves out `--local`, which the gateway adds itself.
pub fn split_fix(fix: &str) -> Vec<&str> {
    fix.split(' ').filter(|arg| *arg != "--local").collect()
}
