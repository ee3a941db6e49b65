//! Runs `kctl history`, `kctl undo`, and the undos that kctl must reject.

use kctl_tests::exit_code::{CONFLICT, NOT_FOUND, SUCCESS};

use super::super::model::Model;
use super::super::model::changes::{Rejection, Verdict};
use super::super::{checks, history};
use super::User;

impl User {
    pub(super) fn check_history(&mut self, model: &Model) {
        self.command_lines.push("kctl history".to_owned());
        history::assert_explains(&self.gateway, model, self.checked_changes);
        self.checked_changes = model.changes.len();
    }

    /// `argument` is the id of a change, or `--yes` for the newest.
    pub(super) fn undo_change(&mut self, argument: &str) {
        self.kctl(&["undo", argument], SUCCESS);
        checks::assert_answers(
            &self.gateway,
            &self.model,
            "an undo does not restore just what its change has replaced",
        );
    }

    /// A dry run changes nothing, so it also suits a change about which the model is uncertain.
    pub(super) fn plan_undo(&mut self, before: &Model) {
        let change = before.choose(&before.changes).unwrap();
        let id = change.id.to_string();
        let args = ["undo", &id, "--dry-run"];
        match before.judge_undo(change) {
            Verdict::Restores(_) => self.kctl(&args, SUCCESS),
            Verdict::Rejected(reason) => self.assert_undo_is_rejected(&args, reason),
            Verdict::Uncertain => {
                let output = self.try_kctl(&args);
                let has_crashed = ["INTERNAL", "panicked"]
                    .iter()
                    .any(|word| output.stderr.contains(word));
                assert!(
                    !has_crashed,
                    "kctl neither plans an undo nor rejects it\n{output:?}"
                );
            }
        }
    }

    pub(super) fn assert_undo_is_rejected(&mut self, args: &[&str], reason: Rejection) {
        let (code, exit_code) = match reason {
            Rejection::Conflict => ("UNDO_CONFLICT", CONFLICT),
            Rejection::ReturnsToHarm => ("UNDO_RETURNS_TO_HARM", CONFLICT),
            Rejection::NothingToUndo => ("NOTHING_TO_UNDO", CONFLICT),
            Rejection::Forgotten => ("REVISION_NOT_FOUND", NOT_FOUND),
        };
        let violation = match reason {
            Rejection::ReturnsToHarm => {
                "an undo returns to a state that was taken back for its harm"
            }
            _ => "an undo that kctl must reject changes what clients get",
        };
        let output = self.try_kctl(args);
        checks::assert_answers(&self.gateway, &self.model, violation);
        assert!(
            output.code == exit_code && output.stderr.contains(code),
            "kctl does not reject the undo with {code}\n{output:?}"
        );
        if matches!(reason, Rejection::Conflict | Rejection::ReturnsToHarm) {
            self.assert_hint_is_accepted(&output.stderr);
        }
    }
}
