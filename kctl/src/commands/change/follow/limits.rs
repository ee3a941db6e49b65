//! What stops a command from watching several steps: `--timeout` and Ctrl-C.

use tokio::time::Instant;

use crate::cli::FlowArgs;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};

/// One `--timeout` for all steps together.
pub struct TimeLimit {
    flow: FlowArgs,
    start: Instant,
}

impl TimeLimit {
    pub fn start(flow: &FlowArgs) -> Self {
        Self {
            flow: flow.clone(),
            start: Instant::now(),
        }
    }

    /// The command's options, with the time that is left as their timeout.
    pub fn remaining_flow(&self) -> FlowArgs {
        let elapsed = self.start.elapsed();
        FlowArgs {
            timeout: self
                .flow
                .timeout
                .map(|timeout| timeout.saturating_sub(elapsed)),
            ..self.flow.clone()
        }
    }
}

/// Drops `work` at Ctrl-C. With `--local`, the embedded daemons handle that signal instead.
pub(crate) async fn until_ctrl_c(
    ctx: &CommandContext,
    work: impl Future<Output = Outcome>,
) -> Outcome {
    tokio::select! {
        // If `work` listens for Ctrl-C too, it has the more exact message.
        biased;
        outcome = work => outcome,
        _ = tokio::signal::ctrl_c(), if !ctx.client.is_local => {
            eprintln!("\nno longer watching");
            Err(CliError::Interrupted)
        }
    }
}
