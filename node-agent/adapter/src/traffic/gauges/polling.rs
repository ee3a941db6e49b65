//! Polls Kong, and stores its answers in [`Gauges`]. A reading requests `/status`, for nginx's
//! counters. A scrape requests `/metrics`, for the prometheus plugin's counts of responses.
//!
//! The lock on the gauges is never held while Kong is asked. So the code that samples the traffic
//! can see for how long a request has been waiting.

use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::time::{Period, Timestamp};
use kctl_reconcile::gateway::Pace;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Gauges;
use crate::health::database::recheck_known_outage;
use crate::node::KongNode;
use crate::traffic::listeners::has_proxy;
use crate::traffic::metrics::Scrape;

/// Takes a reading and a scrape, if they are due. That depends on `pace`, which says whether the
/// node has traffic and takes part in a change. Does nothing while Kong lacks its database.
pub async fn poll(node: &KongNode, gauges: &Mutex<Gauges>, pace: Pace) {
    let has_database = recheck_known_outage(node).await.is_none();
    let is_due = has_database && gauges.lock().is_reading_due(pace);
    if is_due
        && let Ok(prepared) = node.read_prepared_cached()
        && has_proxy(&prepared)
        && let Some(api) = node.status_or_admin_api(&prepared)
    {
        let has_answered = read_status(node, &api, gauges).await;
        if has_answered && is_scrape_due(&gauges.lock(), &prepared, pace) {
            scrape(&api, gauges, pace).await;
        }
    }
}

/// Returns whether Kong has answered.
async fn read_status(node: &KongNode, api: &AdminApi, gauges: &Mutex<Gauges>) -> bool {
    gauges.lock().begin_reading();
    let answer = api.gauges().await;
    let mut gauges = gauges.lock();
    gauges.finish_reading(answer);
    // A long wait for `/status` tells the health check that the workers may hang.
    node.health.lock().stalled_at = gauges.stalled_at;
    answer.is_some()
}

fn is_scrape_due(gauges: &Gauges, prepared: &KongEnv, pace: Pace) -> bool {
    gauges.scrapes.is_due(gauges.needs.scraping, pace) && has_prometheus_plugin(prepared)
}

async fn scrape(api: &AdminApi, gauges: &Mutex<Gauges>, pace: Pace) {
    let started_at = Instant::now();
    let earliest = Timestamp::steady();
    let counters = api.scrape_responses().await.ok().flatten();
    let latest = Timestamp::steady();
    let mut gauges = gauges.lock();
    gauges.scrapes.record(started_at, counters.is_some());
    gauges.scrape = Some(Scrape {
        period: Period { earliest, latest },
        counters,
        is_during_change: pace.is_during_change(),
    });
}

fn has_prometheus_plugin(prepared: &KongEnv) -> bool {
    let names = prepared.plugins().unwrap_or_default();
    names
        .iter()
        .any(|name| name == "prometheus" || name == "bundled")
}
