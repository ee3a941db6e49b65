//! `kctl diff`: shows what `kctl apply` would change, and can save that as a plan.

use kctl_shared::codes::Code;

use super::apply::defer_configs_of_installs;
use super::change::compare;
use super::files::Files;
use super::report::{DiffOutput, print_error_for_scripts};
use super::{plan, plugins};
use crate::cli::DiffArgs;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};

pub async fn run(ctx: &CommandContext, args: DiffArgs) -> Outcome {
    print_error_for_scripts(ctx, show_differences(ctx, args).await)
}

async fn show_differences(ctx: &CommandContext, args: DiffArgs) -> Outcome {
    if args.files.files.is_empty() {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "diff needs a file",
            "kctl diff -f kong.yaml",
        ));
    }

    // A diff changes nothing, so there is no need to say that after problems.
    let files = Files {
        outcome: "",
        ..Files::read(ctx, &args.files)?
    };
    let (installs, _) = plugins::resolve_missing(ctx, &files, &args.servers).await?;
    let (files, after_installs) = defer_configs_of_installs(ctx, &files, &installs).await?;
    let comparison = compare(ctx, &files.request).await?;

    if let Some(path) = &args.plan_out {
        if let Some(install) = installs.first() {
            let message = format!(
                "a plan cannot install plugins, and {} is missing",
                install.plugin
            );
            return Err(CliError::usage(
                Code::CONFIG_PLAN_INVALID,
                message,
                "install it first: kctl plugin install PATH",
            ));
        }
        plan::save(path, &files, &comparison)?;
    }

    let report = DiffOutput {
        installs,
        after_installs,
        ..DiffOutput::new(comparison, Some(&files))
    };
    let differs = !report.changes.is_empty() || !report.installs.is_empty();
    report.print(ctx)?;
    if args.exit_code && differs {
        Err(CliError::ProblemsFound { errors: false })
    } else {
        Ok(())
    }
}
