//! The data plane's side of Kong's hybrid mode: polls the control plane, and applies each new
//! configuration.

use std::rc::Rc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;

use super::{Hello, POLL_PATH, plugin_versions};
use crate::kong::db::Data;
use crate::kong::lua::host::{hostname, parse_config};
use crate::kong::node::WorkerState;
use crate::kong::{encoding, log, version};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps the configuration of a data plane equal to that of its control plane. One worker does this
/// for the node.
pub fn follow_control_plane(worker: &Rc<WorkerState>) {
    let worker = Rc::clone(worker);
    spawn_local(async move {
        let control_plane = worker.conf().text("cluster_control_plane");
        let url = format!("http://{control_plane}{POLL_PATH}");
        let client = kctl_net::http::direct_client()
            .timeout(REQUEST_TIMEOUT)
            .build();
        let client = client.unwrap_or_default();

        // The control plane keeps sending a rejected configuration, which is logged only once.
        let mut last_rejected = String::new();
        while !worker.engine.host().exiting.get() {
            if let Some(text) = fetch_config(&worker, &client, &url).await
                && text != last_rejected
                && let Err(error) = apply_config(&worker, &text)
            {
                log_rejection(&error);
                last_rejected = text;
            }
            sleep(POLL_INTERVAL).await;
        }
    });
}

/// Fetches the control plane's configuration. `None` if it sends no new one, or does not answer.
async fn fetch_config(worker: &WorkerState, client: &reqwest::Client, url: &str) -> Option<String> {
    let host = worker.engine.host();
    let labels = host.conf.text("cluster_dp_labels");
    let hello = Hello {
        id: host.node_id.clone(),
        hostname: hostname(),
        version: version::simulated().to_string(),
        config_hash: worker.store().read().ok()?.hash.clone(),
        labels: labels
            .split(',')
            .filter_map(|pair| pair.split_once(':'))
            .map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned()))
            .collect(),
        plugins: plugin_versions(worker)?,
    };
    let answer = client.post(url).json(&hello).send().await.ok()?;
    if answer.status() == http::StatusCode::OK {
        answer.text().await.ok()
    } else {
        None
    }
}

fn apply_config(worker: &WorkerState, text: &str) -> Result<(), String> {
    let parsed = parse_config(worker.engine.lua(), text).map_err(|error| error.text)?;
    // The parser gives a configuration without entities a hash of zeros. The control plane compares
    // with the hash of the text, and would send that configuration again and again.
    let new = Data {
        hash: encoding::md5(text.as_bytes()),
        // A control plane sends values in their stored form.
        ..parsed.data
    };
    worker
        .replace_config(new)
        .map_err(|error| error.body.to_string())
}

/// Imitates Kong's own log line, including its position in the source.
fn log_rejection(error: &str) {
    log::write(
        "error",
        &format!(
            "*1 [lua] data_plane.lua:264: [clustering] unable to update running \
             config: bad config received from control plane {error}, context: ngx.timer"
        ),
    );
}
