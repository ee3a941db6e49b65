//! `kctl plugin history`: lists the revisions of a plugin in a group. Each install, upgrade,
//! removal or undo adds one.

use kctl_client::client::PluginApi;
use kctl_client::output::{Table, build_wide_table, format_time};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{HistoryRequest, RevisionView};

use crate::cli::GroupPluginArgs;

pub(crate) async fn run(ctx: &CommandContext, args: GroupPluginArgs) -> CommandOutcome {
    let request = HistoryRequest {
        name: args.name,
        group: args.group,
    };
    let revisions = ctx
        .client
        .unary(PluginApi::history, request)
        .await?
        .revisions;
    ctx.printer.print_list(
        &revisions,
        |revision| revision.revision.to_string(),
        |wide| table(&revisions, wide),
    )
}

fn table(revisions: &[RevisionView], wide: bool) -> Table {
    let row = |revision: &RevisionView| {
        // An undo names the revision that it restored. For any other, `undo_to` is 0.
        let what = if revision.undo_to > 0 {
            format!("{} to {}", revision.what, revision.undo_to)
        } else {
            // The other revisions tell whether an upgrade was really a downgrade.
            revision.verb(revisions).to_owned()
        };
        // `kctl plugin prune` has deleted the files of such a release.
        let note = if revision.pruned { " (pruned)" } else { "" };
        vec![
            revision.revision.to_string(),
            what,
            format!("{}{note}", revision.version),
            format_time(revision.created_at.as_ref()),
            revision.operation.clone(),
            revision.reason.clone(),
            revision.digest.clone(),
            revision.method.clone(),
            revision.entities.to_string(),
        ]
    };
    build_wide_table(
        &["REVISION", "WHAT", "VERSION", "WHEN", "OPERATION", "REASON"],
        &["DIGEST", "METHOD", "CONFIGURATIONS"],
        wide,
        revisions.iter().map(row),
    )
}
