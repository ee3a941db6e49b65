//! Runs the linter for `kctl plugin try`. It explains a broken plugin better than Kong does.

use std::{panic, thread};

use kctl_client::options::LintPolicyArgs;
use kctl_client::{CliError, CommandOutcome};
use kctl_export::TreeRelease;
use kctl_install::source::lint_silently;
use kctl_lint::{KongTarget, Severity, format_location};
use kctl_protocol::codes::Code;

use crate::args::TryArgs;

/// Lints `releases` while `work` runs, because both wait for a process that loads the plugins.
/// Returns the result of `work` and the linter's warnings. If both fail, returns the linter's
/// error.
pub fn run_beside<T>(
    releases: &[TreeRelease],
    args: &TryArgs,
    kong: KongTarget,
    work: impl FnOnce() -> CommandOutcome<T>,
) -> CommandOutcome<(T, Vec<String>)> {
    let policy = LintPolicyArgs {
        kong: Some(kong),
        policy: args.policy.clone(),
        no_lint: args.no_lint,
    };
    thread::scope(|scope| {
        let linter = scope.spawn(|| list_warnings(releases, &policy, kong));
        let result = work();
        let warnings = linter
            .join()
            .unwrap_or_else(|cause| panic::resume_unwind(cause))?;
        Ok((result?, warnings))
    })
}

fn list_warnings(
    releases: &[TreeRelease],
    policy: &LintPolicyArgs,
    kong: KongTarget,
) -> CommandOutcome<Vec<String>> {
    let mut warnings = Vec::new();
    for release in releases {
        let plugin = &release.loaded.package.plugin;
        let reports = lint_silently(&release.loaded, policy, &[kong.into()])
            .map_err(translate_to_kong_code)?;
        for finding in reports.iter().flat_map(|report| &report.findings) {
            if finding.severity == Severity::Warning {
                let place = format_location(&finding.file, finding.line as usize);
                // Lua's own message may begin with the same place.
                let message = finding.message.trim_start_matches(place.as_str());
                warnings.push(format!("{plugin}: {place}{message} ({})", finding.rule));
            }
        }
    }
    Ok(warnings)
}

/// Replaces the linter's error code by the one that kctl reports when Kong fails to load the plugin
/// for the same cause. Scripts then see one code, whichever of the two finds the problem.
fn translate_to_kong_code(error: CliError) -> CliError {
    let CliError::Fault(mut fault) = error else {
        return error;
    };
    fault.code = match fault.code {
        Code::SYNTAX_ERROR => Code::PLUGIN_SYNTAX_ERROR,
        Code::HANDLER_MISSING => Code::NO_HANDLER,
        Code::SCHEMA_MISSING => Code::NO_SCHEMA,
        Code::PRIORITY_INVALID => Code::BAD_PRIORITY,
        Code::HANDLER_VERSION_INVALID => Code::BAD_VERSION,
        Code::SCHEMA_INVALID | Code::SCHEMA_OLD | Code::DAOS_INVALID => Code::BAD_SCHEMA,
        Code::MODULE_NOT_FOUND | Code::BASE_PLUGIN_GONE => Code::MISSING_DEPENDENCY,
        other => other,
    };
    CliError::Fault(fault)
}
