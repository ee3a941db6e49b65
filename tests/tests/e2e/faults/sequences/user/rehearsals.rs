//! Changes that a rehearsal must stop, although their route has no traffic.

use kctl_tests::exit_code::OPERATION_FAILED;

use super::super::model::neighbours::THROWING_KEY;
use super::super::model::{Model, Route};
use super::User;

impl User {
    pub(super) fn assert_throwing_key_is_rejected(&mut self, before: &Model) {
        let value = format!("word={}", before.new_harmful_key(THROWING_KEY));
        self.try_config(Route::Left, &[&value], OPERATION_FAILED);
        self.assert_rehearsal_has_failed();
    }

    /// The file has the versions of the next command, which may give them other content.
    pub(super) fn assert_diff_finds_throwing_key(&mut self) {
        let path = self.write_apply_file(&self.model.new_throwing_file());
        let diff = ["diff", "-f", path.to_str().unwrap(), "--rehearse"];
        self.kctl_at_once(&diff, OPERATION_FAILED);
        self.assert_rehearsal_has_failed();
    }

    fn assert_rehearsal_has_failed(&self) {
        assert!(
            self.output.contains("REHEARSAL_FAILED"),
            "the rehearsal did not stop the value\n{}",
            self.output
        );
    }
}
