//! `kctl apply`: makes a group's plugins and their configurations match decK files or a saved plan.
//!
//! If a running change has the same [`intent`], a hash of the wanted state, the command follows
//! that one ([`join`]). If only configurations change, it writes them directly. Otherwise it makes
//! the whole [`plan`], and turns that into [`steps`]. The leader runs them ([`by_leader`]). In all
//! cases, [`results`] prints the output.
//!
//! If Konnect is the group's control plane, its copies of the plugins' schemas are updated before
//! and after that work, by [`KonnectPlan::run_around`].

mod by_leader;
mod configs;
mod intent;
mod join;
mod results;
mod steps;
mod with_install;

use std::collections::BTreeMap;

use kctl_client::global_flags::OutputFormat;
use kctl_client::options::{FlowArgs, name_accepted};
use kctl_client::progress::interrupt::until_ctrl_c;
use kctl_client::progress::{show_plan, show_warnings};
use kctl_client::query::group_plugins;
use kctl_client::request::{choose_request_id, group_name};
use kctl_client::{CliError, CommandContext, CommandOutcome, note};
use kctl_install::konnect;
use kctl_install::source::NewLock;
use kctl_kong_config::review::covers;
use kctl_konnect::plan::KonnectPlan;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ChangeStepRequest, RolloutPolicy};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::args::ApplyArgs;
use crate::change::{confirm, ensure_can_ask, may_go_on};
use crate::files::MergedDeckFiles;
use crate::plan::rehearsal::skip_new_code;
use crate::plan::releases::Timing;
use crate::plan::{self, ApplyPlan};
use crate::plugins::PluginChanges;
use crate::problem::{UNCHANGED, outdated};
use crate::report::DiffOutput;
use crate::saved_plan::{self, SavedPlan};
use results::{Layout, Results};
pub use with_install::install_and_apply;

/// The state that the command wants.
struct Wanted {
    files: MergedDeckFiles,
    changes: PluginChanges,
    /// The release of every listed plugin, whether the group has it already or not.
    digests: BTreeMap<String, String>,
    prunes_plugins: bool,
    saved_plan: Option<SavedPlan>,
}

pub async fn run(ctx: &CommandContext, args: ApplyArgs) -> CommandOutcome {
    let layout = match ctx.printer.format {
        OutputFormat::Table | OutputFormat::Wide | OutputFormat::Name => {
            Layout::choose(ctx, &args.flow)
        }
        _ => Layout::OneDocument,
    };
    let mut results = Results::new(ctx, layout);
    let outcome = Box::pin(apply(&mut results, &args)).await;
    results.finish(outcome).await
}

async fn apply(results: &mut Results<'_>, args: &ApplyArgs) -> CommandOutcome {
    let ctx = results.ctx;
    let mut wanted = match &args.plan {
        Some(path) => Wanted::from_plan(ctx, saved_plan::load(path)?, args).await?,
        None => match MergedDeckFiles::read(&args.files) {
            Ok(files) => Wanted::from_files(ctx, files, args).await?,
            Err(problems) => return results.show(DiffOutput::from_problems(problems)),
        },
    };
    results.group = group_name(&wanted.files.request.group).to_owned();

    // The file of `--lock` records the exact rocks, even if no release changes.
    let lock = if args.flow.dry_run {
        None
    } else {
        wanted.changes.lock.take()
    };
    if let Some(lock) = &lock {
        lock.ensure_writable()?;
    }
    let digests: Vec<_> = wanted.digests.values().cloned().collect();
    let outcome = join_or_start(results, wanted, args).await;
    save_lock(results, lock.as_ref(), &digests, outcome).await
}

impl Wanted {
    async fn from_files(
        ctx: &CommandContext,
        mut files: MergedDeckFiles,
        args: &ApplyArgs,
    ) -> CommandOutcome<Self> {
        let changes = PluginChanges::find(ctx, &mut files, &args.plugins, &args.flow).await?;
        Ok(Self {
            files,
            digests: changes.list_wanted_digests(),
            changes,
            prunes_plugins: args.plugins.prune_plugins,
            saved_plan: None,
        })
    }

    async fn from_plan(
        ctx: &CommandContext,
        saved: SavedPlan,
        args: &ApplyArgs,
    ) -> CommandOutcome<Self> {
        let files = restore_files(&saved, args);
        Ok(Self {
            changes: PluginChanges::none(ctx, &files, &args.plugins, &args.flow).await?,
            files,
            digests: saved.list_wanted_digests(),
            prunes_plugins: saved.removes_plugins(),
            saved_plan: Some(saved),
        })
    }
}

/// Rebuilds from a saved plan what kctl had read from the decK files.
fn restore_files(saved: &SavedPlan, args: &ApplyArgs) -> MergedDeckFiles {
    // A plan does not record whether its files listed plugins (`_kctl.plugins`). Assume so if it
    // is checked by its changes (see `plan_and_start`). That is wrong for a plan that only waits
    // for decK's objects, but harmless: it skips a write that would change nothing.
    let may_list_plugins = saved.is_checked_by_changes();
    MergedDeckFiles {
        request: saved.request.clone(),
        env_values: saved.env_values.merge_with_environment(),
        show_env_values: args.files.show_env_values,
        failure_note: UNCHANGED,
        lists_plugins: may_list_plugins,
        ..MergedDeckFiles::default()
    }
}

async fn join_or_start(
    results: &mut Results<'_>,
    wanted: Wanted,
    args: &ApplyArgs,
) -> CommandOutcome {
    let ctx = results.ctx;
    let intent = intent::hash_apply(
        &wanted.files.request,
        &wanted.digests,
        wanted.prunes_plugins,
    );
    // This comes before the plan, which would find the plugins busy.
    if !args.flow.dry_run
        && let Some(change) = intent::find_running(ctx, &results.group, &intent).await?
    {
        let group = change.group.clone();
        let listed = wanted.digests.keys();
        let work = Box::pin(join::run(results, change, &wanted.files, &args.flow));
        return konnect::around_installed(ctx, &group, listed, &args.flow, work).await;
    }
    Box::pin(plan_and_start(results, wanted, &intent, args)).await
}

/// A saved plan must make no change that it did not show. Usually its fingerprint, a hash of Kong's
/// state, proves that. If an install or decK changes Kong first, the plan is checked by its changes
/// instead: kctl plans again, and the saved changes must cover the new ones.
async fn plan_and_start(
    results: &mut Results<'_>,
    mut wanted: Wanted,
    intent: &str,
    args: &ApplyArgs,
) -> CommandOutcome {
    let needs_whole_plan = match &wanted.saved_plan {
        Some(saved) => {
            // Add the installs and removals of the plan that are still open.
            saved.restore(&mut wanted.changes)?;
            saved.is_checked_by_changes()
        }
        None => !wanted.changes.is_empty(),
    };
    let listed = wanted.digests.keys();
    let konnect = wanted
        .changes
        .plan_konnect(results.ctx, listed, &args.flow)
        .await?;
    if !needs_whole_plan {
        return konnect
            .run_around(Box::pin(apply_only_configs(results, &wanted, intent, args)))
            .await;
    }

    let plan = plan::make(results.ctx, &wanted.files, &wanted.changes, Timing::Now).await?;
    wanted.changes.options.drop_values = plan.list_plugins_that_drop_values();
    // A plan with problems goes on to `execute`, which prints them and fails.
    if let Some(saved) = &wanted.saved_plan
        && plan.report.problems.is_empty()
        && !covers(
            &saved.changes,
            &steps::list_whole_plugins(&saved.uncompared),
            &plan.changes,
        )
    {
        return Err(outdated("Kong or its configurations").into());
    }
    execute(results, &wanted, plan, &konnect, intent, args).await
}

async fn apply_only_configs(
    results: &mut Results<'_>,
    wanted: &Wanted,
    intent: &str,
    args: &ApplyArgs,
) -> CommandOutcome {
    show_warnings(args.flow.progress, &wanted.changes.warnings);
    warn_of_unused_rollout_options(&wanted.changes, args);
    let mut request = configs::build_request(&wanted.files, &args.plugins.rollout, intent);
    if let Some(saved) = &wanted.saved_plan {
        request.fingerprint.clone_from(&saved.fingerprint);
    }
    configs::write_configs(results, &wanted.files, request, &args.flow).await
}

fn warn_of_unused_rollout_options(changes: &PluginChanges, args: &ApplyArgs) {
    // Build the policy from only the options that also apply to configurations. If the real policy
    // differs from it, the user has given an option that is only for releases.
    let watch = args.plugins.rollout.watch;
    let configs_policy = RolloutPolicy {
        no_traffic_check: watch.no_traffic_check,
        max_watch_ms: watch.limit.max_watch_ms,
        accept: name_accepted(&args.plugins.rollout.accept),
        ..RolloutPolicy::default()
    };
    let has_rollout_options = changes.options.request.policy != Some(configs_policy);
    if has_rollout_options {
        let warning = "no release changes, so the options of the rollout have no effect";
        show_warnings(args.flow.progress, [&warning.to_owned()]);
    }
}

async fn execute(
    results: &mut Results<'_>,
    wanted: &Wanted,
    mut plan: ApplyPlan,
    konnect: &KonnectPlan<'_>,
    intent: &str,
    args: &ApplyArgs,
) -> CommandOutcome {
    let Wanted { files, changes, .. } = wanted;
    let flow = &args.flow;
    plan.report.show_warnings(flow.progress);
    if !plan.report.problems.is_empty() {
        return results.show(plan.report);
    }
    if !flow.dry_run {
        ensure_can_finish(changes, &plan, flow)?;
    }
    let mut steps = steps::list(files, changes, &plan, args);
    if !steps.is_empty() {
        rehearse(results.ctx, changes, &mut plan, flow).await?;
    }
    if flow.dry_run || !may_go_on(&plan.report, flow) {
        return results.show(plan.report);
    }
    if steps.is_empty() {
        results.show(plan.report)?;
        // An interrupted run may have done everything but upload a schema to Konnect.
        return konnect.run_around(Box::pin(async { Ok(()) })).await;
    }
    steps::accept(&mut steps, &confirm(&mut plan.report, flow)?);
    // With --yes, `confirm` prints nothing. People should still see the plan.
    show_plan(flow.progress, plan.report.list_briefly());
    results.report = Some(plan.report);

    // A saved plan may have only configurations left to write, which takes a single request.
    if let [step] = &steps[..]
        && let Some(step) = &step.configs
    {
        let ctx = results.ctx;
        let work = Box::pin(configs::write_planned(results, files, step, intent, args));
        return konnect.run_around(Box::pin(until_ctrl_c(ctx, work))).await;
    }
    run_by_leader(results, wanted, steps, konnect, intent, flow).await
}

async fn run_by_leader(
    results: &mut Results<'_>,
    wanted: &Wanted,
    steps: Vec<ChangeStepRequest>,
    konnect: &KonnectPlan<'_>,
    intent: &str,
    flow: &FlowArgs,
) -> CommandOutcome {
    let Wanted { files, changes, .. } = wanted;
    let ctx = results.ctx;
    let work = Box::pin(async {
        by_leader::start(results, steps, &changes.installs, intent, flow).await?;
        by_leader::follow(results, files, flow).await
    });
    let outcome = konnect.run_around(Box::pin(until_ctrl_c(ctx, work))).await;
    if matches!(outcome, Err(CliError::Interrupted)) && results.change.is_none() {
        let history = SuggestedCommand::new("history").group(&results.group);
        note!("▲ The leader may have begun the change: {history}");
    }
    outcome
}

/// Adds the rehearsal of the whole change to the plan, if a person reads the plan, or if plugins
/// change. The leader rehearses a write of configurations too, but that
/// can stop the change in time only if no plugin changes before it.
async fn rehearse(
    ctx: &CommandContext,
    changes: &PluginChanges,
    plan: &mut ApplyPlan,
    flow: &FlowArgs,
) -> CommandOutcome {
    if flow.dry_run && !changes.installs.is_empty() {
        let skipped = skip_new_code(&changes.options, "kctl diff -f FILE --rehearse");
        plan.report.add_rehearsal(skipped);
        return Ok(());
    }
    let will_ask = !flow.yes && !flow.dry_run;
    if will_ask {
        ensure_can_ask()?;
    }
    if will_ask || flow.dry_run || !changes.is_empty() {
        let whole = plan.rehearse(ctx, changes).await;
        plan.report.add_rehearsal(whole);
    }
    Ok(())
}

/// Runs the checks of the later steps now, so that they cannot fail the command after its installs.
fn ensure_can_finish(changes: &PluginChanges, plan: &ApplyPlan, flow: &FlowArgs) -> CommandOutcome {
    // This validates `--request-id`, which may get its first use only after the installs.
    choose_request_id(&flow.request_id)?;
    // `after_installs` counts the configurations that can be compared only after the installs.
    let has_uncompared_configs = plan.report.after_installs > 0;
    let writes_configs = !plan.report.changes.is_empty() || has_uncompared_configs;
    if plan.is_read_only && writes_configs {
        let group = &changes.options.request.group;
        let message = format!(
            "the nodes of group {group} have no database, and kctl may not write their configuration"
        );
        let hint = format!(
            "leave the configurations out, or let kctl edit their files: kctl group set {group} --own-config"
        );
        return Err(Fault::new(Code::CONFIG_UNSUPPORTED, message)
            .hint(hint)
            .into());
    }
    Ok(())
}

/// Writes the file of `--lock` if the group has the releases with these `digests`, or may still get
/// them. Passes `outcome` on.
async fn save_lock(
    results: &Results<'_>,
    lock: Option<&NewLock>,
    digests: &[String],
    outcome: CommandOutcome,
) -> CommandOutcome {
    let Some(lock) = lock else {
        return outcome;
    };
    let should_save = match &outcome {
        Ok(()) | Err(CliError::Unfinished | CliError::Interrupted) => true,
        Err(CliError::Usage(_)) => false,
        // Only a later step may have failed, so ask the group what it has.
        Err(_) => {
            let installed = group_plugins(results.ctx, &results.group)
                .await
                .unwrap_or_default();
            digests
                .iter()
                .all(|digest| installed.iter().any(|view| view.digest == *digest))
        }
    };
    if should_save {
        lock.save()?;
    }
    outcome
}
