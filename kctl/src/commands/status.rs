//! `kctl status`: shows the whole cluster and what needs attention, once or at every change.

mod text;

use kctl_client::client::ClusterApi;
use kctl_client::output::adapt_suggestions;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{StatusRequest, StatusView};

pub(crate) async fn run(ctx: &CommandContext, watch: bool) -> CommandOutcome {
    if !watch {
        return print(ctx, &ctx.client.status().await?);
    }

    // The outer loop reconnects whenever the stream ends.
    loop {
        let mut stream = ctx
            .client
            .unary(ClusterApi::watch_status, StatusRequest {})
            .await?;
        loop {
            // tonic keeps a partly read message when the other arm wins.
            tokio::select! {
                _ = tokio::signal::ctrl_c() => return Err(CliError::Interrupted),
                view = stream.message() => match view {
                    Ok(Some(view)) => print(ctx, &view)?,
                    Ok(None) | Err(_) => break,
                },
            }
        }
    }
}

fn print(ctx: &CommandContext, view: &StatusView) -> CommandOutcome {
    let mut view = view.clone();
    // With `--local`, suggested commands need that option too. Scripts run the fix, so adapt it
    // here for JSON as well.
    for item in &mut view.attention {
        item.fix = adapt_suggestions(&item.fix);
    }
    // The embedded member of `--local` is of no interest to the user.
    if ctx.client.is_local {
        view.cluster = None;
    }
    ctx.printer
        .print_value(&view, "status", || text::describe(&ctx.printer, &view))
}
