//! `kctl config history`: lists the revisions of a group's plugin configurations.

use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ConfigHistoryRequest, ConfigHistoryResponse, ConfigRevisionView};

use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::{Table, adapt_suggestions, build_table, format_time, prefix_lines};

pub(crate) async fn run(ctx: &CommandContext, group: &str) -> Outcome {
    let history = fetch_history(ctx, group).await?;
    ctx.printer.print_data(&history, "config", || {
        let mut text = ctx.printer.render_table(&table(&history.revisions));
        if history.drifted > 0 {
            text += &format!("\n▲ changed without kctl: {}\n", history.drifted);
            text += &prefix_lines("  ", &history.drift);
        }
        text
    })
}

async fn fetch_history(ctx: &CommandContext, group: &str) -> Result<ConfigHistoryResponse, Fault> {
    let request = ConfigHistoryRequest {
        group: group.to_owned(),
    };
    ctx.client.unary(ConfigApi::history, request).await
}

fn table(revisions: &[ConfigRevisionView]) -> Table {
    let row = |revision: &ConfigRevisionView| {
        vec![
            revision.number.to_string(),
            revision.count.to_string(),
            revision.summary.clone(),
            format_time(revision.created_at.as_ref()),
            describe_state(revision),
            revision.reason.clone(),
        ]
    };
    build_table(
        &[
            "REVISION",
            "CONFIGURATIONS",
            "WHAT",
            "WHEN",
            "STATE",
            "REASON",
        ],
        revisions.iter().map(row),
    )
}

fn describe_state(revision: &ConfigRevisionView) -> String {
    if let Some(wait) = &revision.waiting {
        format!("… {}", adapt_suggestions(&wait.message))
    } else if let Some(harm) = &revision.harm {
        format!("✖ {}", harm.code)
    } else if !revision.applied {
        "… replaced before Kong had it".into()
    } else if !revision.refused.is_empty() {
        format!("▲ applied without {}", revision.refused.len())
    } else if revision.worse {
        format!("▲ applied; {}", revision.checked)
    } else {
        "✔ applied".into()
    }
}
