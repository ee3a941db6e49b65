//! `kctl config history`: lists the revisions of a group's plugin configurations.

use kctl_apply::environment::EnvValues;
use kctl_client::global_flags::OutputFormat;
use kctl_client::output::{
    Table, adapt_suggestions, build_table, format_time, or_dash, prefix_lines, replace_controls,
};
use kctl_client::query::fetch_config_history;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::ConfigRevisionView;

use crate::commands::change::text::build_rows;

pub(crate) async fn run(ctx: &CommandContext, group: &str) -> CommandOutcome {
    let mut history = fetch_config_history(&ctx.client, group).await?;
    let values = EnvValues::without_files();
    for line in history
        .revisions
        .iter_mut()
        .flat_map(|revision| &mut revision.what)
    {
        *line = values.mask_text(line);
    }
    let wide = ctx.printer.format == OutputFormat::Wide;
    ctx.printer.print_data(&history, "config", || {
        let mut text = ctx.printer.render_table(&table(&history.revisions, wide));
        text += &prefix_lines("", history.revisions.iter().filter_map(explain_state));
        if history.drifted > 0 {
            text += &format!("\n▲ changed without kctl: {}\n", history.drifted);
            text += &prefix_lines("  ", &history.drift);
        }
        text
    })
}

fn table(revisions: &[ConfigRevisionView], wide: bool) -> Table {
    build_table(
        &[
            "REVISION",
            "CONFIGURATIONS",
            "CHANGE",
            "WHEN",
            "WHO",
            "STATE",
            "WHAT",
            "REASON",
        ],
        revisions
            .iter()
            .flat_map(|revision| build_entry(revision, wide)),
    )
}

fn build_entry(revision: &ConfigRevisionView, wide: bool) -> Table {
    let change = match revision.change {
        0 => "-".to_owned(),
        change => change.to_string(),
    };
    let cells = [
        revision.number.to_string(),
        revision.count.to_string(),
        change,
        format_time(revision.created_at.as_ref()),
        or_dash(&revision.author),
        describe_state(revision),
    ];
    let mut what = revision.what.clone();
    // An older leader sends only the summary. That of an undo names the restored revision.
    if what.is_empty() || revision.undo_to.is_some() {
        what.insert(0, revision.summary.clone());
    }
    build_rows(&cells, what, &revision.reason, wide)
}

/// A line below the table, for what is too long for the column STATE.
fn explain_state(revision: &ConfigRevisionView) -> Option<String> {
    let number = revision.number;
    let line = match &revision.waiting {
        Some(wait) => format!("… revision {number}: {}", adapt_suggestions(&wait.message)),
        None if revision.worse => format!("▲ revision {number}: {}", revision.checked),
        None => return None,
    };
    Some(replace_controls(&line))
}

fn describe_state(revision: &ConfigRevisionView) -> String {
    if revision.waiting.is_some() {
        "… waiting".into()
    } else if let Some(harm) = &revision.harm {
        format!("✖ {}", harm.code)
    } else if !revision.applied {
        "… superseded".into()
    } else if !revision.refused.is_empty() {
        format!("▲ applied without {}", revision.refused.len())
    } else if revision.worse {
        "▲ applied".into()
    } else {
        "✔ applied".into()
    }
}
