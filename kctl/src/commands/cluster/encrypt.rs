//! `kctl cluster encrypt`: turns on TLS and credentials in a running cluster.
//!
//! It repeats one request. The first creates the certificate authority and returns a token for the
//! first administrator. Each response lists the machines that still connect in plain text.

use std::time::Duration;

use kctl_client::client::AuthApi;
use kctl_client::context::{self, ClusterContext};
use kctl_client::context_choice::choose_name;
use kctl_client::global_flags::Global;
use kctl_client::{CliError, CommandContext, CommandOutcome, plain_note};
use kctl_protocol::proto::v1::EncryptRequest;
use kctl_protocol::runtime::{Poller, TimedOut};
use serde_json::json;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(
    global: &Global,
    ctx: &CommandContext,
    reason: String,
    force: bool,
    timeout: Duration,
) -> CommandOutcome {
    let name = choose_name(global)?;
    let poller = Poller::every(POLL_INTERVAL).for_at_most(timeout);
    let mut last_printed = Vec::new();

    loop {
        let request = EncryptRequest {
            reason: reason.clone(),
            force,
        };
        let response = ctx.client.unary(AuthApi::encrypt, request).await?;

        // Save the token at once: later responses do not repeat it.
        if !response.token.is_empty() {
            let to_https = |url: &String| url.replacen("http://", "https://", 1);
            let context = ClusterContext {
                endpoints: ctx.client.context.endpoints.iter().map(to_https).collect(),
                ca: Some(response.trusted.clone()),
                token: Some(response.token.clone()),
                insecure: false,
            };
            let path = context::store(&name, &context)?;
            plain_note!(
                "✔ you are the first administrator: context {name} in {}",
                path.display()
            );
        }

        // `plain` lists the machines without TLS. The first response, with the token, only starts
        // the switch, so ask again even if its list is empty.
        if response.token.is_empty() && response.plain.is_empty() {
            let output = json!({ "encrypted": true });
            return ctx.printer.print_value(&output, "cluster", || {
                "✔ all connections are encrypted and need credentials\n".into()
            });
        }

        if response.plain != last_printed && !response.plain.is_empty() {
            plain_note!("… not encrypted yet: {}", response.plain.join(", "));
            last_printed.clone_from(&response.plain);
        }
        if let Err(TimedOut) = poller.pause().await {
            plain_note!(
                "plain connections are still accepted; to continue: kctl cluster encrypt, \
                 if necessary with --force"
            );
            return Err(CliError::Unfinished);
        }
    }
}
