//! Reads the migrations of releases from their artifacts, so that admission can check an install or
//! an undo against the database.

use kctl_admission::Decision;
use kctl_admission::migrations::{self, Candidate, Checked, MigrationsByRelease};
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::Level;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::migration::Migration;
use kctl_rollout::migrations::has_migrations;
use kctl_storage::artifacts::{Artifacts, outline};

use crate::api::LocalMember;

/// As [`plan`], for a request to install.
pub(super) async fn plan_install(
    member: &LocalMember,
    artifacts: &Artifacts,
    decision: &mut Decision,
    request: &v1::InstallRequest,
) -> Result<Vec<String>, Fault> {
    let declared = migrations::parse_declared(request)?;
    plan(
        member,
        artifacts,
        decision,
        request.force_migrations,
        declared,
    )
    .await
}

/// Checks the migrations of a new operation, and notes them in it. Returns the warnings.
pub(super) async fn plan(
    member: &LocalMember,
    artifacts: &Artifacts,
    decision: &mut Decision,
    is_forced: bool,
    declared: MigrationsByRelease,
) -> Result<Vec<String>, Fault> {
    let Decision::Start(operation) = decision else {
        return Ok(Vec::new());
    };
    let candidate = Candidate::of_operation(operation, is_forced);
    let checked = check_migrations(member, artifacts, &candidate, declared).await?;
    let level = member.with_state(|state| state.feature_level);
    if level >= Level::SIX && !operation.policy.rehearsal_only {
        operation.migrations = checked.plan.map(Box::new);
    }
    Ok(checked.warnings)
}

/// Checks an undo that has no operation yet, so that a rejected one aborts nothing.
pub(super) async fn ensure_undo_allowed(
    member: &LocalMember,
    artifacts: &Artifacts,
    undo: &v1::UndoRequest,
) -> Result<(), Fault> {
    let candidate = member.with_state(|state| Candidate::of_undo(state, undo));
    if let Some(candidate) = candidate {
        check_migrations(member, artifacts, &candidate, MigrationsByRelease::new()).await?;
    }
    Ok(())
}

async fn check_migrations(
    member: &LocalMember,
    artifacts: &Artifacts,
    candidate: &Candidate,
    mut releases: MigrationsByRelease,
) -> Result<Checked, Fault> {
    let needed = member.with_state(|state| migrations::list_releases(state, candidate));
    for release in needed {
        if let Some(found) = read_migrations(member, artifacts, &release).await {
            releases.insert(release, found);
        }
    }
    member.view(|sources| migrations::check(sources, candidate, &releases))
}

/// The release's migrations; `None` if its artifact cannot be read.
async fn read_migrations(
    member: &LocalMember,
    artifacts: &Artifacts,
    release: &Digest,
) -> Option<Vec<Migration>> {
    if !member.with_state(|state| has_migrations(state, release)) {
        return Some(Vec::new());
    }
    let blob = artifacts.get(release).await.ok()?;
    Some(outline(blob).await.ok()?.migrations())
}
