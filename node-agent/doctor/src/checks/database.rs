//! Reports a database that Kong cannot reach, or whose migrations are not complete.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_protocol::codes::Code;

use crate::{DoctorFacts, DoctorFinding, Repair};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let Some(failure) = &facts.database.failure else {
        return Vec::new();
    };
    let conf = facts.conf_flag();
    let error = |message: &str| DoctorFinding::error(failure.code.clone(), message);
    let finding = match failure.code {
        Code::MIGRATIONS_UNFINISHED => DoctorFinding::warning(
            failure.code.clone(),
            "the database migrations were started but not finished",
        )
        .fix(format!(
            "once every node runs the new version: kong migrations finish{conf}"
        )),
        Code::MIGRATIONS_PENDING => {
            error("the enabled plugins need database migrations that have not run")
                .detail("until they run, Kong refuses to start or reload with these plugins")
                .fix(format!(
                    "run once for the whole group: kong migrations up{conf}"
                ))
                .repair_with_consent(Repair::Migrate)
        }
        Code::DATABASE_NEEDS_BOOTSTRAP => error("the database has no Kong tables").fix(format!(
            "check pg_database; for a new database: kong migrations bootstrap{conf}"
        )),
        Code::DATABASE_UNREACHABLE => error("Kong cannot reach its database")
            .detail("a reload would fail now and leave the node not ready")
            .fix("start the database, or correct pg_host, pg_port, pg_user and pg_password"),
        _ => error("Kong could not list the migrations of its database")
            .fix(format!("kong migrations list{conf}")),
    };
    // Add the original message, unless it would only repeat the finding.
    vec![if finding.message == failure.message {
        finding
    } else {
        finding.because(failure)
    }]
}
