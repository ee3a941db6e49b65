//! `kctl operation logs`: lists the events of an operation in chronological order.

use kctl_shared::operation_log::{self, Line};

use super::batches;
use crate::commands::CommandContext;
use crate::fail::Outcome;
use crate::output::time;

pub async fn run(ctx: &CommandContext, id: &str, node: Option<&str>) -> Outcome {
    let views = batches::find(ctx, id).await?;
    let mut lines = operation_log::of(&views);
    lines.retain(|l| node.is_none_or(|n| l.node == n));
    ctx.printer.many(
        &lines,
        |line| line.what.clone(),
        |_| {
            let head = ["TIME", "STEP", "NODE", "WHAT", "WHY"].map(str::to_owned).to_vec();
            let row = |l: &Line| {
                let why = format!("{} {}", l.code, l.message);
                vec![time(l.at.as_ref()), dash(&l.step), dash(&l.node), l.what.clone(), why.trim().to_owned()]
            };
            std::iter::once(head).chain(lines.iter().map(row)).collect()
        },
    )
}

fn dash(text: &str) -> String {
    if text.is_empty() { "-".into() } else { text.into() }
}
