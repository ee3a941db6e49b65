//! `kctl version`: prints the version of kctl, and that of the control plane if it answers.

use std::time::Duration;

use kctl_client::client::ClusterApi;
use kctl_client::context_choice::choose_context;
use kctl_client::global_flags::Global;
use kctl_client::output::Printer;
use kctl_client::{Client, CommandOutcome};
use kctl_protocol::proto::v1::VersionRequest;
use serde::Serialize;

/// The version of the control plane is not worth a long wait.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize)]
struct Versions {
    client: &'static str,
    /// Null if no control plane answers.
    server: Option<String>,
}

pub(crate) async fn run(global: &Global, printer: &Printer) -> CommandOutcome {
    let mut server = None;
    if let Ok(context) = choose_context(global) {
        let client = Client::new(context)?;
        let call = client.unary(ClusterApi::version, VersionRequest {});
        if let Ok(Ok(response)) = tokio::time::timeout(SERVER_TIMEOUT, call).await {
            server = Some(response.version);
        }
    }
    let versions = Versions {
        client: env!("CARGO_PKG_VERSION"),
        server,
    };
    printer.print_value(&versions, versions.client, || {
        format!(
            "kctl {}\ncontrol plane {}\n",
            versions.client,
            versions.server.as_deref().unwrap_or("not reached")
        )
    })
}
