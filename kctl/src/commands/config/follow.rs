//! Revisions of the configurations: waits until the nodes serve the newest one, lists them, and restores one.

use std::time::Duration;

use kctl_shared::attention::group_flag;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{
    ConfigHistoryRequest, ConfigHistoryResponse, ConfigRevisionView, ErrorView, UndoConfigsRequest,
};
use tokio::time::Instant;

use super::environment::EnvValues;
use super::inline_json::inline_json;
use super::report::DiffOutput;
use crate::cli::{ConfigUndoArgs, FlowArgs, ProgressStyle};
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::commands::plugin::change::choose_request_id;
use crate::fail::{CliError, Outcome};
use crate::output::{Table, build_table, format_time, prefix_lines};
use crate::progress::Waits;

const POLL: Duration = Duration::from_millis(300);

async fn revisions(ctx: &CommandContext, group: &str) -> Result<ConfigHistoryResponse, Fault> {
    let request = ConfigHistoryRequest {
        group: group.to_owned(),
    };
    ctx.client.unary(ConfigApi::history, request).await
}

/// Waits until Kong has the revision and its watch is over, and prints the result. Revision 0: nothing had to be changed.
pub async fn until_applied(
    ctx: &CommandContext,
    group: &str,
    revision: u32,
    mut report: DiffOutput,
    flow: &FlowArgs,
) -> Outcome {
    if revision == 0 {
        return report.print(ctx);
    }

    report.revision = Some(revision);
    let name = format!("config/{revision}");
    if flow.detach {
        return ctx.printer.one(&inline_json(&report), &name, || {
            format!("revision {revision}\n")
        });
    }

    let deadline = flow.timeout.map(|timeout| Instant::now() + timeout);
    let mut told = String::new();
    let mut waits = Waits::without_bars(flow.timeout);
    let (applied, own) = loop {
        // A newer revision includes this one, so Kong may never get this one alone.
        let all = revisions(ctx, group).await?.revisions;
        let newest = all.last().cloned().unwrap_or_default();
        if newest.applied && !newest.watching {
            break (
                newest,
                all.into_iter()
                    .find(|known| known.number == revision)
                    .unwrap_or_default(),
            );
        }

        if let Some(wait) = newest
            .waiting
            .as_ref()
            .filter(|wait| !wait.message.is_empty())
        {
            match flow.progress {
                ProgressStyle::Json if wait.message != told => {
                    eprintln!("{}", serde_json::to_string(&newest).unwrap_or_default())
                }
                ProgressStyle::Auto | ProgressStyle::Plain if waits.is_news("", wait) => {
                    eprintln!("… {}", wait.message)
                }
                _ => {}
            }
            told.clone_from(&wait.message);
        }

        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            let history = ctx.client.advice("kctl config history");
            eprintln!(
                "still in progress; to see the state: {history}{}",
                group_flag(group)
            );
            return Err(CliError::Unfinished);
        }
        tokio::time::sleep(POLL).await;
    };

    let own = hidden(own, &report.hidden);
    report.result = Some(own.clone());
    if let Some(harm) = &own.harm {
        if !ctx.printer.is_table() {
            ctx.printer.one(&inline_json(&report), &name, String::new)?;
        }
        eprint!("{}", ctx.client.advice(undone(&own, harm, &applied, group)));
        return Err(CliError::OperationFailed);
    }

    ctx.printer.one(&inline_json(&report), &name, || {
        let mark = if applied.refused.is_empty() && !own.worse {
            "✔"
        } else {
            "▲"
        };
        let checked = match own.checked.as_str() {
            "" if applied.number == revision => "not checked (a member runs an older kctl)",
            "" => "not checked (a newer revision came during the watch)",
            checked => checked,
        };
        let undo = format!(
            "   undo: {}{}",
            ctx.client.advice("kctl config undo"),
            group_flag(group)
        );
        format!(
            "{mark} Kong has revision {revision}: {}. Traffic: {checked}.{undo}\n",
            applied.summary
        )
    })?;
    for refused in &applied.refused {
        eprintln!(
            "✖ Kong rejected {}\n    {}",
            report.hidden.hide(&refused.message),
            refused.code
        );
    }
    if applied.refused.is_empty() {
        Ok(())
    } else {
        Err(CliError::OperationFailed)
    }
}

/// A plugin may quote a value of its configuration in an error.
fn hidden(mut revision: ConfigRevisionView, values: &EnvValues) -> ConfigRevisionView {
    let errors = [&mut revision.harm, &mut revision.undo_error]
        .into_iter()
        .flatten()
        .map(|error| &mut error.message);
    let refused = revision
        .refused
        .iter_mut()
        .map(|problem| &mut problem.message);
    errors
        .chain(refused)
        .chain([&mut revision.checked])
        .for_each(|text| *text = values.hide(text));
    revision
}

/// What became of a revision that did harm. `newest`: the revision that Kong has now.
fn undone(
    own: &ConfigRevisionView,
    harm: &ErrorView,
    newest: &ConfigRevisionView,
    group: &str,
) -> String {
    let number = own.number;
    let flag = group_flag(group);
    let outcome = match &own.undo_error {
        Some(why) => format!(
            "✖ Revision {number} does harm, and kctl could not undo it: {}; try: kctl config undo{flag}",
            why.message
        ),
        None if newest.undo_to == Some(number - 1) && newest.refused.is_empty() => {
            format!("↺ Undone: the configurations are as before revision {number}.")
        }
        None => format!(
            "✖ Revision {number} did harm. Kong has revision {} now; check it: kctl config history{flag}",
            newest.number
        ),
    };
    format!(
        "{outcome}\n✖ {}\n    {}   to keep such a change, add --no-traffic-check\n",
        harm.message, harm.code
    )
}

pub async fn history(ctx: &CommandContext, group: &str) -> Outcome {
    let history = revisions(ctx, group).await?;
    ctx.printer.one(&history, "config", || {
        let mut text = ctx.printer.table(&table(&history.revisions));
        if history.drifted > 0 {
            text += &format!("\n▲ changed without kctl: {}\n", history.drifted);
            text += &prefix_lines("  ", &history.drift);
        }
        text
    })
}

fn table(revisions: &[ConfigRevisionView]) -> Table {
    let row = |r: &ConfigRevisionView| {
        let state = match (&r.waiting, r.applied, r.refused.len()) {
            (Some(waiting), ..) => format!("… {}", waiting.message),
            (None, ..) if r.harm.is_some() => {
                format!("✖ {}", r.harm.as_ref().map_or("", |harm| &harm.code))
            }
            (None, true, 0) if r.worse => format!("▲ applied; {}", r.checked),
            (None, true, 0) => "✔ applied".into(),
            (None, true, n) => format!("▲ applied without {n}"),
            (None, false, _) => "… replaced before Kong had it".into(),
        };
        vec![
            r.number.to_string(),
            r.count.to_string(),
            r.summary.clone(),
            format_time(r.created_at.as_ref()),
            state,
            r.reason.clone(),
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

pub async fn undo(ctx: &CommandContext, args: ConfigUndoArgs) -> Outcome {
    let request = UndoConfigsRequest {
        group: args.group.group.clone(),
        to: args.to.unwrap_or_default(),
        request_id: choose_request_id(&args.flow.request_id)?,
        reason: args.flow.reason.clone(),
        dry_run: args.flow.dry_run,
    };
    let accepted = ctx.client.unary(ConfigApi::undo, request).await?;
    let report = DiffOutput::new(accepted.comparison.unwrap_or_default(), None);
    until_applied(
        ctx,
        &args.group.group,
        accepted.revision,
        report,
        &args.flow,
    )
    .await
}
