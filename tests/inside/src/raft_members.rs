//! Members of a control plane inside the test process: real consensus, TCP and stores, but no
//! agents and no API.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kctl_net::network::{Tcp, dialer};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_raft::{Consensus, ConsensusConfig, MemberAddress, Sled};
use kctl_tests::wait::until_async;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;

const STORE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct Member {
    consensus: Consensus,
    stop: CancellationToken,
}

#[derive(Debug)]
pub struct Members {
    dir: PathBuf,
    addresses: BTreeMap<u64, MemberAddress>,
    running: BTreeMap<u64, Member>,
    /// Number of entries between snapshots.
    snapshot_every: u64,
}

impl Members {
    /// Prepares members 1 to `addresses.len()`, with their stores below `dir`, without starting
    /// them.
    pub fn new(dir: &Path, addresses: &[String], snapshot_every: u64) -> Self {
        let address = |url: &String| MemberAddress {
            raft: format!("http://{url}"),
            ..MemberAddress::default()
        };
        let addresses = (1..).zip(addresses.iter().map(address)).collect();
        Self {
            dir: dir.to_owned(),
            addresses,
            running: BTreeMap::new(),
            snapshot_every,
        }
    }

    /// # Errors
    /// The store's error.
    pub async fn start_all(&mut self) -> Result<(), Fault> {
        for id in self.addresses.clone().into_keys() {
            self.start(id).await?;
        }
        Ok(())
    }

    /// Opens a member's store and serves Raft on its address.
    ///
    /// # Errors
    /// The store's error.
    pub async fn start(&mut self, id: u64) -> Result<(), Fault> {
        let dir = self.dir.join(id.to_string());
        let mut config = ConsensusConfig::new(id, dir, self.addresses.clone());
        config.snapshot_every = self.snapshot_every;
        let allow_insecure = false;
        // A member that was just stopped releases its store only when its last task has ended.
        let (consensus, service) = loop {
            match Consensus::open(config.clone(), &Sled, dialer(Arc::new(Tcp), allow_insecure))
                .await
            {
                Err(fault) if fault.code == Code::STORE_IN_USE => {
                    tokio::time::sleep(STORE_RETRY_INTERVAL).await;
                }
                result => break result?,
            }
        };

        let address = self.addresses[&id]
            .raft
            .trim_start_matches("http://")
            .to_owned();
        let listener = until_async("the port to be free", || async {
            TcpListener::bind(&address).await.ok()
        })
        .await;

        let stop = CancellationToken::new();
        let token = stop.clone();
        tokio::spawn(async move {
            let server = tonic::transport::Server::builder().add_service(service);
            let incoming = TcpListenerStream::new(listener);
            let stop_signal = token.cancelled_owned();
            // When a member stops, its connections end at once, as if its process had died.
            tokio::select! {
                () = stop_signal => {}
                result = server.serve_with_incoming(incoming) => result.unwrap(),
            }
        });
        self.running.insert(id, Member { consensus, stop });
        Ok(())
    }

    /// Stops a member as if its process had ended.
    pub async fn stop(&mut self, id: u64) {
        let Some(member) = self.running.remove(&id) else {
            return;
        };
        member.stop.cancel();
        member.consensus.shutdown().await;
    }

    pub fn ids(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    pub fn get(&self, id: u64) -> Option<&Consensus> {
        self.running.get(&id).map(|member| &member.consensus)
    }

    /// The current leader, if there is one.
    pub fn current_leader(&self) -> Option<(u64, Consensus)> {
        self.running
            .iter()
            .find(|(_, member)| member.consensus.watch_leadership().borrow().is_leader)
            .map(|(id, member)| (*id, member.consensus.clone()))
    }

    /// Waits until a member leads.
    pub async fn leader(&self) -> Consensus {
        let (_, leader) = until_async("a leader", || async { self.current_leader() }).await;
        leader
    }

    /// A leader whose state has every acknowledged write. It looks for the leader again on each
    /// try, because the first one may have been replaced.
    pub async fn confirmed_leader(&self) -> Consensus {
        until_async("a confirmed read", || async {
            let (_, leader) = self.current_leader()?;
            leader.ensure_linearizable().await.ok().map(|_| leader)
        })
        .await
    }
}
