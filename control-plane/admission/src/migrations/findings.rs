//! Writes the error and the warnings about a release that lacks or changes an applied migration.
//! `title` is the release's plugin and version.
//!
//! A migration of Kong has two parts: `up`, and a later `teardown`, which deletes the old data.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_state::state::migrations::{AppliedMigration, MigrationPlan, MigrationProgress};

/// Rejects a release that lacks a migration whose teardown has run.
pub(super) fn ensure_no_teardown_is_lacking(
    title: &str,
    plan: &MigrationPlan,
) -> Result<(), Fault> {
    if !plan.lacking().any(|applied| is_torn_down(plan, applied)) {
        return Ok(());
    }
    let message = format!(
        "{}. A teardown deletes what former releases read, so this release may fail on every request",
        describe_lacking(title, plan)
    );
    Err(Fault::new(Code::MIGRATION_IRREVERSIBLE, message).hint(
        "install a corrected release that keeps these migrations. If this release works without \
         what the teardown deleted, or you have restored that, repeat the command with \
         --force-migrations",
    ))
}

pub(super) fn list_warnings(title: &str, plan: &MigrationPlan) -> Vec<String> {
    let mut warnings = Vec::new();
    if plan.lacking().next().is_some() {
        warnings.push(describe_lacking(title, plan));
    }
    for applied in &plan.applied {
        let in_release = plan.find_in_release(applied.name());
        if in_release.is_some_and(|migration| migration.content != applied.migration.content) {
            warnings.push(describe_changed(title, applied));
        }
    }
    warnings
}

pub(super) fn announce_teardowns(title: &str, plan: &MigrationPlan) -> Option<String> {
    let new = plan.list_new().into_iter().filter(|new| new.has_teardown);
    let names = Vec::from_iter(new.map(|new| new.name.as_str())).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "{title} has a migration whose teardown may delete data: {names}. That waits for ten \
             minutes without harm, or for the plugin's next upgrade; only until then can you undo this"
        )
    })
}

/// Whether the teardown may have run. kctl starts a `Due` teardown automatically, so it counts as
/// run, unless `plan.interrupted` lists it: the agents have reported that it has not begun.
fn is_torn_down(plan: &MigrationPlan, applied: &AppliedMigration) -> bool {
    applied.migration.has_teardown
        && matches!(
            applied.progress,
            MigrationProgress::Due(_) | MigrationProgress::Finished
        )
        && !plan.interrupted.contains(&applied.migration.name)
}

fn describe_lacking(title: &str, plan: &MigrationPlan) -> String {
    let mut names = Vec::new();
    for applied in plan.lacking() {
        let note = if applied.progress == MigrationProgress::Uncertain {
            " (kctl cannot tell whether it ran)"
        } else if is_torn_down(plan, applied) {
            " (with its teardown)"
        } else if applied.migration.has_teardown {
            " (its teardown stays pending)"
        } else {
            ""
        };
        names.push(format!("{} of {}{note}", applied.name(), applied.version));
    }
    format!(
        "{title} lacks migrations that have run and are not reverted: {}",
        names.join(", ")
    )
}

fn describe_changed(title: &str, applied: &AppliedMigration) -> String {
    let consequence = match applied.progress {
        MigrationProgress::Uncertain => {
            "may have run. If so, Kong will skip it: put the correction into a migration with a \
             new name"
        }
        // Only `up` has run. Kong runs no new migration while the release lists such a pending
        // one, so the correction must replace it.
        MigrationProgress::Pending | MigrationProgress::Abandoned => {
            "ran. Kong will skip it, except for its teardown: to correct its first part, replace \
             it by a migration with a new name"
        }
        MigrationProgress::Due(_) | MigrationProgress::Finished => {
            "ran. Kong will skip it: put the correction into a migration with a new name"
        }
    };
    format!(
        "migration {} of {title} differs from the one that an earlier install of {} {consequence}",
        applied.name(),
        applied.version
    )
}

#[cfg(test)]
mod tests {
    use kctl_protocol::digest::Digest;
    use kctl_protocol::operation_id::OperationId;
    use kctl_protocol::spec::migration::Migration;

    use super::*;

    /// The plan of a release that lacks the one applied migration.
    fn plan(has_teardown: bool, progress: MigrationProgress) -> MigrationPlan {
        let migration = Migration {
            name: "001_next".into(),
            content: Digest::of(b"first"),
            has_teardown,
        };
        MigrationPlan {
            applied: vec![AppliedMigration {
                migration,
                version: "2.0.0".into(),
                progress,
            }],
            ..MigrationPlan::default()
        }
    }

    #[test]
    fn a_lacking_migration_is_named_and_only_a_teardown_that_ran_rejects() {
        let due = plan(true, MigrationProgress::Due(OperationId::default()));
        let interrupted = MigrationPlan {
            interrupted: vec!["001_next".into()],
            ..due.clone()
        };
        for (plan, is_rejected) in [
            (plan(true, MigrationProgress::Finished), true),
            (due, true),
            (interrupted, false),
            (plan(false, MigrationProgress::Finished), false),
            (plan(true, MigrationProgress::Pending), false),
            (plan(true, MigrationProgress::Uncertain), false),
        ] {
            let result = ensure_no_teardown_is_lacking("a 1.0.0", &plan);
            assert_eq!(result.is_err(), is_rejected, "{plan:?}");
            assert!(list_warnings("a 1.0.0", &plan)[0].contains("001_next of 2.0.0"));
        }
    }

    #[test]
    fn only_a_changed_migration_gets_the_advice_to_use_a_new_name() {
        let mut plan = plan(true, MigrationProgress::Finished);
        plan.of_release = vec![plan.applied[0].migration.clone()];
        assert!(list_warnings("a 3.0.0", &plan).is_empty());
        plan.of_release[0].content = Digest::of(b"second");
        assert!(list_warnings("a 3.0.0", &plan)[0].contains("a new name"));
    }
}
