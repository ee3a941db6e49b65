//! Requests `/status` and `/metrics` from Kong when they are due. `gauges.rs` decides that, and
//! keeps the results.

use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::time::{Period, Timestamp};
use kctl_reconcile::gateway::Pace;
use tokio::time::Instant;

use crate::Kong;
use crate::traffic::listeners::has_proxy;

impl Kong {
    pub(crate) async fn read_gauges_if_due(&self, pace: Pace) {
        if !self.traffic.gauges().is_reading_due(pace) {
            return;
        }
        let Some(prepared) = self
            .node
            .read_prepared_cached()
            .ok()
            .filter(|prepared| has_proxy(prepared))
        else {
            return;
        };
        let Some(api) = self
            .node
            .status_api(&prepared)
            .or_else(|| self.node.admin_api(&prepared))
        else {
            return;
        };

        self.traffic.gauges().begin_reading();
        let gauges = api.gauges().await;
        self.traffic.gauges().finish_reading(gauges);
        if gauges.is_some() {
            self.read_metrics(&prepared, &api, pace).await;
        }
    }

    async fn read_metrics(&self, prepared: &KongEnv, api: &AdminApi, pace: Pace) {
        let is_due = self.traffic.gauges().is_scrape_due(pace);
        if !is_due || !has_prometheus_plugin(prepared) {
            return;
        }

        let started_at = Instant::now();
        let earliest = Timestamp::now();
        let counters = api.scrape_responses().await.ok().flatten();
        let period = Period {
            earliest,
            latest: Timestamp::now(),
        };
        self.traffic
            .gauges()
            .record_scrape(counters, started_at, period, pace);
    }
}

fn has_prometheus_plugin(prepared: &KongEnv) -> bool {
    let names = prepared.plugins().unwrap_or_default();
    names
        .iter()
        .any(|name| name == "prometheus" || name == "bundled")
}
