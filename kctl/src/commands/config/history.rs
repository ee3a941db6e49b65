//! `kctl config history`: lists the revisions of a group's plugin configurations. kctl stores a
//! revision for each write, and then watches whether clients suffer from it.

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
    // The values of `DECK_` variables may be secrets.
    let values = EnvValues::without_files();
    for revision in &mut history.revisions {
        for line in &mut revision.what {
            *line = values.mask_text(line);
        }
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
    // The number from `kctl history`; 0 if that has no entry for the revision.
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
    // Add the summary if an older leader has sent nothing else, and for an undo, whose summary
    // names the restored revision.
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
        // Clients are served worse since this revision. `checked` says what kctl saw in the
        // traffic.
        None if revision.worse => format!("▲ revision {number}: {}", revision.checked),
        None => return None,
    };
    Some(replace_controls(&line))
}

/// `harm` is the reason why kctl undoes the revision; with `worse`, it keeps it. `refused` has the
/// configurations that Kong rejected. A revision that neither waits nor was applied has been
/// replaced by a newer one.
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
