//! `kctl operation logs`: lists the events of an operation in chronological order.

use kctl_client::names::{NameKind, explain_empty_list};
use kctl_client::output::{Table, build_table, format_time, or_dash};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::operation_log::{self, EventLine};

use super::batches;

pub(crate) async fn run(ctx: &CommandContext, id: &str, node: Option<&str>) -> CommandOutcome {
    let views = batches::find(ctx, id).await?;
    let mut lines = operation_log::collect_lines(&views);
    lines.retain(|line| node.is_none_or(|n| line.node == n));
    if lines.is_empty()
        && let Some(node) = node
    {
        explain_empty_list(ctx, NameKind::Node, node).await;
    }
    ctx.printer
        .print_list(&lines, |line| line.what.clone(), |_| table(&lines))
}

fn table(lines: &[EventLine]) -> Table {
    let row = |line: &EventLine| {
        let why = format!("{} {}", line.code, line.message);
        vec![
            format_time(line.at.as_ref()),
            or_dash(&line.step),
            or_dash(&line.node),
            line.what.clone(),
            why.trim().to_owned(),
        ]
    };
    build_table(
        &["TIME", "STEP", "NODE", "WHAT", "WHY"],
        lines.iter().map(row),
    )
}
