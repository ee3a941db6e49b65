//! Generates the load for kctl and etcd alike, and measures rate and latency. Each client sends its
//! next request as soon as the last one is answered.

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
    async fn connect_clients(&self, count: usize) -> Vec<Self::Client>;
}

/// A client that writes and reads a record of its own. Both methods panic if the request fails.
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
        let mut first_writes = JoinSet::new();
        for mut client in store.connect_clients(self.clients).await {
            first_writes.spawn(async move {
                client.write().await;
                client
            });
        }
        let clients = first_writes.join_all().await;

        let start = Instant::now();
        let tasks: JoinSet<_> = clients
            .into_iter()
            .map(|client| self.run_client(client, start))
            .collect();
        let latencies: Vec<f64> = tasks.join_all().await.into_iter().flatten().collect();
        LoadResult {
            rate: latencies.len() as f64 / start.elapsed().as_secs_f64(),
            latency: median(&latencies),
        }
    }

    /// Sends requests until the round is over. Returns the milliseconds of each.
    async fn run_client(self, mut client: impl Client, start: Instant) -> Vec<f64> {
        let mut latencies = Vec::new();
        while start.elapsed() < self.duration {
            let sent_at = Instant::now();
            match self.kind {
                Kind::Write => client.write().await,
                Kind::Read => client.read().await,
            }
            latencies.push(millis(sent_at.elapsed()));
        }
        latencies
    }
}
