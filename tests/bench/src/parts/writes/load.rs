//! Clients that send their next request as soon as the last one is answered.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::harness::figures::{median, millis};

/// Connections that the clients share.
pub const CONNECTIONS: usize = 16;

/// What each write stores, and each read must return.
pub fn value() -> String {
    "v".repeat(256)
}

/// A cluster under load.
pub trait Store {
    type Client: Client;

    /// Connects `count` clients to the leader, over at most [`CONNECTIONS`] connections.
    async fn clients(&self, count: usize) -> Vec<Self::Client>;
}

/// Has a record of its own. Both methods panic if the request fails.
pub trait Client: Send + 'static {
    fn write(&mut self) -> impl Future<Output = ()> + Send;

    fn read(&mut self) -> impl Future<Output = ()> + Send;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A committed write.
    Write,
    /// A linearizable read.
    Read,
}

#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub kind: Kind,
    pub clients: usize,
    pub duration: Duration,
}

/// The result of one round.
#[derive(Clone, Copy, Debug)]
pub struct LoadResult {
    /// Operations a second.
    pub rate: f64,
    /// The median, in milliseconds.
    pub latency: f64,
}

impl Load {
    pub async fn run(self, store: &impl Store) -> LoadResult {
        // One write each is not measured. It gives the record a known value.
        let prepare = |mut client| async move {
            Client::write(&mut client).await;
            client
        };
        let prepared: JoinSet<_> = store
            .clients(self.clients)
            .await
            .into_iter()
            .map(prepare)
            .collect();
        let clients = prepared.join_all().await;

        let start = Instant::now();
        let running: JoinSet<_> = clients
            .into_iter()
            .map(|client| self.repeat(client, start))
            .collect();
        let latencies: Vec<f64> = running.join_all().await.into_iter().flatten().collect();
        LoadResult {
            rate: latencies.len() as f64 / start.elapsed().as_secs_f64(),
            latency: median(&latencies),
        }
    }

    async fn repeat(self, mut client: impl Client, start: Instant) -> Vec<f64> {
        let mut latencies = Vec::new();
        while start.elapsed() < self.duration {
            let asked = Instant::now();
            match self.kind {
                Kind::Write => client.write().await,
                Kind::Read => client.read().await,
            }
            latencies.push(millis(asked.elapsed()));
        }
        latencies
    }
}
