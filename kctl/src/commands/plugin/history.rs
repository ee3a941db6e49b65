//! `kctl plugin history`: lists the revisions of a plugin in a group.

use kctl_shared::proto::v1::{HistoryRequest, RevisionView};

use crate::cli::GroupPluginArgs;
use crate::client::PluginApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::{Table, time, widened};

pub async fn run(ctx: &CommandContext, args: GroupPluginArgs) -> Outcome {
    let request = HistoryRequest {
        name: args.name,
        group: args.group,
    };
    let revisions = ctx
        .client
        .unary(PluginApi::history, request)
        .await?
        .revisions;
    ctx.printer.many(
        &revisions,
        |r| r.revision.to_string(),
        |wide| table(&revisions, wide),
    )
}

fn table(revisions: &[RevisionView], wide: bool) -> Table {
    let row = |r: &RevisionView| {
        let what = if r.undo_to > 0 {
            format!("{} to {}", r.what, r.undo_to)
        } else {
            r.what.clone()
        };
        vec![
            r.revision.to_string(),
            what,
            r.version.clone(),
            time(r.created_at.as_ref()),
            r.operation.clone(),
            r.reason.clone(),
            r.digest.clone(),
            r.method.clone(),
            r.entities.to_string(),
        ]
    };
    widened(
        &["REVISION", "WHAT", "VERSION", "WHEN", "OPERATION", "REASON"],
        &["DIGEST", "METHOD", "CONFIGURATIONS"],
        wide,
        revisions.iter().map(row),
    )
}
