//! `kctl status`.

mod text;

use kctl_shared::attention;
use kctl_shared::proto::v1::{StatusRequest, StatusView};

use super::CommandContext;
use crate::client;
use crate::fail::{CliError, Outcome};

pub async fn run(ctx: &CommandContext, watch: bool) -> Outcome {
    if !watch {
        let view = ctx
            .client
            .call(|channel| async move {
                Ok(client::cluster(channel).status(StatusRequest {}).await?.into_inner())
            })
            .await?;
        return print(ctx, &view);
    }
    loop {
        let mut stream = ctx
            .client
            .call(|channel| async move {
                Ok(client::cluster(channel).watch_status(StatusRequest {}).await?.into_inner())
            })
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

fn print(ctx: &CommandContext, view: &StatusView) -> Outcome {
    // Older control planes leave the list out.
    let view = StatusView { attention: attention::list(view), ..view.clone() };
    ctx.printer.one(&view, "status", || text::describe(&ctx.printer, &view))
}
