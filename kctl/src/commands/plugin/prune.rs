//! `kctl plugin prune`: deletes releases from the control plane.
//!
//! A dry run comes first, and the user confirms its result. A response lists the releases to delete
//! as `pruned`, and those that the cluster has to keep as `needed`.

use kctl_client::client::PluginApi;
use kctl_client::output::{Printer, build_table, print_to_stderr};
use kctl_client::request::choose_request_id;
use kctl_client::{CliError, Client, CommandContext, CommandOutcome, confirmation};
use kctl_install::catalogue::split_reference;
use kctl_protocol::codes::Code;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{PruneRequest, PruneResponse, ReleaseView};
use kctl_protocol::size::format_size;

use crate::cli::PruneArgs;

pub(crate) async fn run(ctx: &CommandContext, args: PruneArgs) -> CommandOutcome {
    let (name, version) = split_reference(args.release.as_deref().unwrap_or_default())?;
    let has_both_or_neither = version.is_some() == args.keep.is_some();
    if has_both_or_neither {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "prune needs either NAME@VERSION or --keep N",
            "list all releases: kctl plugin prune --keep 0 --dry-run",
        ));
    }
    let request_id = choose_request_id(&args.request_id)?;

    let request = PruneRequest {
        name: name.to_owned(),
        version: version.unwrap_or_default().to_owned(),
        keep: args.keep,
        give_up_undo: args.give_up_undo,
        reason: args.change.reason.text,
        dry_run: true,
        only_digests: Vec::new(),
        request_id,
    };
    let plan = ctx.client.unary(PluginApi::prune, request.clone()).await?;
    let dry_run = args.change.dry_run;
    let response = if dry_run || plan.pruned.is_empty() {
        plan
    } else {
        if !args.yes {
            confirm(&ctx.printer, &plan)?;
        }
        delete(&ctx.client, request, plan).await?
    };
    let names: Vec<String> = response.pruned.iter().map(name_of).collect();
    ctx.printer.print_value(&response, &names.join("\n"), || {
        render(&ctx.printer, &response, dry_run)
    })
}

fn confirm(printer: &Printer, plan: &PruneResponse) -> CommandOutcome {
    confirmation::ensure_terminal("deleting releases")?;
    let dry_run = true;
    print_to_stderr(&render(printer, plan, dry_run));
    confirmation::require_typed_word("yes")
}

/// Deletes no other releases than those of `plan`.
async fn delete(
    client: &Client,
    mut request: PruneRequest,
    plan: PruneResponse,
) -> CommandOutcome<PruneResponse> {
    request.dry_run = false;
    request.only_digests = plan
        .pruned
        .iter()
        .map(|release| release.digest.clone())
        .collect();
    let mut response = client.unary(PluginApi::prune, request).await?;
    // The response covers only `only_digests`, so add the releases that the plan has kept.
    response.needed.extend(plan.needed);
    Ok(response)
}

fn name_of(release: &ReleaseView) -> String {
    format!("{}@{}", release.plugin, release.version)
}

fn render(printer: &Printer, response: &PruneResponse, dry_run: bool) -> String {
    let row = |release: &ReleaseView, result: String| {
        vec![name_of(release), format_size(release.size), result]
    };
    let result = if dry_run { "to delete" } else { "deleted" };
    let mut rows: Vec<_> = response
        .pruned
        .iter()
        .map(|release| row(release, result.to_owned()))
        .collect();
    for needed in &response.needed {
        rows.extend(
            needed
                .release
                .iter()
                .map(|release| row(release, format!("kept: {}", needed.reason))),
        );
    }

    let mut text = String::new();
    if !rows.is_empty() {
        text += &printer.render_table(&build_table(
            &["RELEASE", "SIZE", "RESULT"],
            rows.into_iter(),
        ));
    }
    text + &summarize(response, dry_run)
}

fn summarize(response: &PruneResponse, dry_run: bool) -> String {
    if response.pruned.is_empty() {
        return "nothing to prune\n".to_owned();
    }
    let releases = plural::count(response.pruned.len(), "release");
    let size = format_size(response.pruned.iter().map(|release| release.size).sum());
    if dry_run {
        return format!("{releases} to delete, {size} on each member\n");
    }
    let pending: Vec<String> = response
        .pending_members
        .iter()
        .map(u64::to_string)
        .collect();
    if pending.is_empty() {
        return format!(
            "✔ pruned {releases}, {size} on each member. Earlier backups still have the files.\n"
        );
    }
    format!(
        "▲ pruned {releases}, {size}. The files leave {} {} later: once each answers, \
         and no upload or backup uses them. Earlier backups keep them.\n",
        plural::noun(pending.len(), "member"),
        pending.join(", ")
    )
}
