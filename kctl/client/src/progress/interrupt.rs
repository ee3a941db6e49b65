//! Lets Ctrl-C end the watching of a change.

use crate::{CliError, CommandContext, CommandOutcome, plain_note};

/// Drops `work` at Ctrl-C. With `--local`, the embedded daemons handle that signal instead.
pub async fn until_ctrl_c(
    ctx: &CommandContext,
    work: impl Future<Output = CommandOutcome>,
) -> CommandOutcome {
    tokio::select! {
        // If `work` listens for Ctrl-C too, it has the more exact message.
        biased;
        outcome = work => outcome,
        _ = tokio::signal::ctrl_c(), if !ctx.client.is_local => {
            plain_note!("\nno longer watching");
            Err(CliError::Interrupted)
        }
    }
}
