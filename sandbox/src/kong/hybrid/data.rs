//! The data plane, which only has a copy of the configuration.

use std::rc::Rc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;

use super::{Hello, OUTLET, loaded};
use crate::kong::db::Data;
use crate::kong::lua::host::{hostname, parse_with};
use crate::kong::node::Node;
use crate::kong::{encoding, log, version};

const PAUSE: Duration = Duration::from_millis(250);

/// Keeps the configuration of a data plane equal to that of its control plane. One worker does this for the node.
pub fn follow(node: &Rc<Node>) {
    let node = Rc::clone(node);
    spawn_local(async move {
        let control = node
            .engine
            .host()
            .conf
            .text("cluster_control_plane")
            .to_owned();
        let url = format!("http://{control}{OUTLET}");
        let client = kctl_net::http::direct()
            .timeout(Duration::from_secs(5))
            .build();
        let client = client.unwrap_or_default();
        let mut refused = String::new();
        while !node.engine.host().exiting.get() {
            if let Some(text) = ask(&node, &client, &url).await
                && text != refused
                && let Err(error) = take(&node, &text)
            {
                log::write(
                    "error",
                    &format!(
                        "*1 [lua] data_plane.lua:264: [clustering] unable to update running config: bad config received from \
                         control plane {error}, context: ngx.timer"
                    ),
                );
                refused = text;
            }
            sleep(PAUSE).await;
        }
    });
}

/// Fetches the control plane's configuration if it differs. Retries if the control plane does not answer.
async fn ask(node: &Node, client: &reqwest::Client, url: &str) -> Option<String> {
    let host = node.engine.host();
    let labels = host.conf.text("cluster_dp_labels");
    let hello = Hello {
        id: host.node_id.clone(),
        hostname: hostname(),
        version: version::simulated().to_string(),
        config_hash: node.store().read().ok()?.hash.clone(),
        labels: labels
            .split(',')
            .filter_map(|pair| pair.split_once(':'))
            .map(owned)
            .collect(),
        plugins: loaded(node)?,
    };
    let answer = client.post(url).json(&hello).send().await.ok()?;
    if answer.status() == http::StatusCode::OK {
        answer.text().await.ok()
    } else {
        None
    }
}

fn owned((key, value): (&str, &str)) -> (String, String) {
    (key.trim().to_owned(), value.trim().to_owned())
}

fn take(node: &Node, text: &str) -> Result<(), String> {
    let parsed = parse_with(node.engine.lua(), text).map_err(|error| error.message())?;
    // An empty configuration from a control plane also has a hash.
    let new = Data {
        hash: encoding::md5(text.as_bytes()),
        ..parsed
    };
    node.replace(new).map_err(|error| error.body.to_string())
}
