//! Reads the Kong database migrations of releases from their artifacts, so that admission can check
//! an install or an undo against the database.
//!
//! A dry run uploads no artifact, so its request declares the migrations of its release instead.

use kctl_admission::Decision;
use kctl_admission::declared::list_warnings;
use kctl_admission::migrations::{self, CheckedMigrations, IncomingRelease, MigrationsByRelease};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_rollout::migrations::has_migrations;
use kctl_storage::artifacts::outline;

use super::PluginApi;

impl PluginApi {
    /// Checks the migrations of an install, and returns all warnings about it.
    pub(super) async fn check_install(
        &self,
        decision: &mut Decision,
        request: &v1::InstallRequest,
    ) -> Result<Vec<String>, Fault> {
        let declared = migrations::parse_declared(request)?;
        let mut warnings = self
            .plan_migrations(decision, request.force_migrations, declared)
            .await?;
        warnings.extend(
            self.member
                .view(|sources| list_warnings(sources, request, decision)),
        );
        Ok(warnings)
    }

    /// Checks the migrations of a new operation, and notes them in it. Returns the warnings.
    pub(super) async fn plan_migrations(
        &self,
        decision: &mut Decision,
        is_forced: bool,
        declared: MigrationsByRelease,
    ) -> Result<Vec<String>, Fault> {
        let Decision::Start(operation) = decision else {
            return Ok(Vec::new());
        };
        let candidate = IncomingRelease::of_operation(operation, is_forced);
        let checked = self.check_migrations(&candidate, declared).await?;
        // A mere rehearsal migrates nothing.
        if !operation.policy.rehearsal_only {
            operation.migrations = checked.plan.map(Box::new);
        }
        Ok(checked.warnings)
    }

    /// Adds to `releases` the migrations of the stored releases that the check needs, and runs it.
    /// A release whose artifact cannot be read is not added.
    pub(super) async fn check_migrations(
        &self,
        candidate: &IncomingRelease,
        mut releases: MigrationsByRelease,
    ) -> Result<CheckedMigrations, Fault> {
        let member = &self.member;
        for release in member.with_state(|state| migrations::list_releases(state, candidate)) {
            if !member.with_state(|state| has_migrations(state, &release)) {
                releases.insert(release, Vec::new());
            } else if let Ok(blob) = self.artifacts.get(&release).await
                && let Ok(package) = outline(blob).await
            {
                releases.insert(release, package.migrations());
            }
        }
        member.view(|sources| migrations::check(sources, candidate, &releases))
    }
}
