//! Tells an outage of Kong's database from a fault of Kong or of a plugin.
//!
//! Without its database, Kong's APIs answer 500 or not at all, as they do with a broken plugin.
//! Every request passes here, so all callers get the same `DATABASE_UNREACHABLE`. A check decides,
//! never the words of an error:
//!
//! - The database is down if `/status` says that it is not reachable.
//! - It hangs if `/status` gets no answer, while the workers answer a request that needs no
//!   database.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{ConfigHome, Failure};
use parking_lot::Mutex;
use reqwest::{Method, StatusCode};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::{AdminApi, parse_response};
use crate::conf::kong_env::KongEnv;

/// Kong connects to its database for each answer to this path.
const STATUS: &str = "/status";
/// The database hangs if, in each of so many rounds, workers answer a simple request but not
/// [`STATUS`].
const HANG_ROUNDS: usize = 4;
const ROUND_LENGTH: Duration = Duration::from_millis(700);
/// Postgres's `SSLRequest`. A server answers it with one byte, before any login.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const SSL_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(super) enum OutageKind {
    Refuses,
    Hangs,
}

impl OutageKind {
    /// For how long requests still fail once the database is back. A hanging request waits for
    /// `pg_timeout`, by default 5 seconds.
    fn recovery_time(self) -> Duration {
        match self {
            Self::Refuses => Duration::from_secs(1),
            Self::Hangs => Duration::from_secs(5),
        }
    }
}

#[derive(Debug)]
struct Outage {
    failure: Failure,
    kind: OutageKind,
    ended_at: Option<Instant>,
}

/// The latest outage that requests to one Kong have met. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct LastOutage(Arc<Mutex<Option<Outage>>>);

impl LastOutage {
    pub fn ongoing(&self) -> Option<Failure> {
        self.failure_if(|outage| outage.ended_at.is_none())
    }

    /// The outage, unless it had ended by `moment`.
    pub fn since(&self, moment: Instant) -> Option<Failure> {
        self.failure_if(|outage| outage.ended_at.is_none_or(|ended_at| ended_at > moment))
    }

    /// The outage, while it may make requests of clients fail.
    pub fn affecting_clients(&self) -> Option<Failure> {
        self.failure_if(|outage| match outage.ended_at {
            None => true,
            Some(ended_at) => ended_at.elapsed() < outage.kind.recovery_time(),
        })
    }

    /// Records that the database answers again.
    pub fn end(&self) {
        if let Some(outage) = self.0.lock().as_mut() {
            outage.ended_at.get_or_insert_with(Instant::now);
        }
    }

    fn failure_if(&self, is_relevant: impl Fn(&Outage) -> bool) -> Option<Failure> {
        let last = self.0.lock();
        let outage = last.as_ref()?;
        is_relevant(outage).then(|| outage.failure.clone())
    }
}

/// The database of the Kong that a client talks to.
#[derive(Clone, Debug)]
pub(super) struct Database {
    /// `HOST:PORT`, if it is Postgres.
    address: Option<String>,
    last_outage: LastOutage,
}

impl Database {
    /// Reads the database from Kong's settings; `None` for a Kong without one.
    pub fn of(prepared: &KongEnv) -> Option<Self> {
        if prepared.home() != ConfigHome::Database {
            return None;
        }
        let address = match (prepared.database(), prepared.get("pg_host")) {
            ("postgres", Some(host)) => Some(format!(
                "{host}:{}",
                prepared.get("pg_port").unwrap_or("5432")
            )),
            _ => None,
        };
        Some(Self {
            address,
            last_outage: LastOutage::default(),
        })
    }

    /// Records an outage, and returns its failure. That is the same on all nodes of the database,
    /// so that the status shows one problem for them.
    pub fn record(&self, kind: OutageKind) -> Failure {
        let name = self
            .address
            .as_ref()
            .map(|address| format!(", Postgres at {address}"))
            .unwrap_or_default();
        let failure = Failure::new(
            Code::DATABASE_UNREACHABLE,
            format!("Kong cannot reach its database{name}"),
        );
        *self.last_outage.0.lock() = Some(Outage {
            failure: failure.clone(),
            kind,
            ended_at: None,
        });
        failure
    }
}

impl AdminApi {
    /// Records the outages that its requests meet in `last_outage`.
    #[must_use]
    pub fn recording_in(mut self, last_outage: &LastOutage) -> Self {
        if let Some(database) = &mut self.database {
            database.last_outage = last_outage.clone();
        }
        self
    }

    /// Checks that Kong reaches its database, if it has one.
    ///
    /// # Errors
    /// `DATABASE_UNREACHABLE`; the others of [`Self::root`] if Kong does not tell.
    pub async fn check_database(&self) -> Result<(), Failure> {
        let Some(database) = &self.database else {
            return Ok(());
        };
        // The first branch usually answers at once. If it hangs, the second one finds out why.
        // Both branches only read, so cancelling the slower one is safe.
        tokio::select! {
            biased;
            result = self.update_outage_from_status(database) => result,
            result = self.check_in_rounds(database) => result,
        }
    }

    /// Finds out without Kong's help whether its Postgres leaves a new connection unanswered.
    pub async fn find_hanging_database(&self) -> Option<Failure> {
        let database = self.database.as_ref()?;
        let address = database.address.as_ref()?;
        let handshake = async {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(&SSL_REQUEST).await?;
            stream.read_u8().await
        };
        // Only the timeout counts. A connection that fails at once is no hang.
        timeout(SSL_REQUEST_TIMEOUT, handshake)
            .await
            .is_err()
            .then(|| database.record(OutageKind::Hangs))
    }

    /// Awaits `request`. If a database outage makes it fail or hang, returns `DATABASE_UNREACHABLE`
    /// instead of its result.
    pub(super) async fn unless_database_fails(
        &self,
        method: &Method,
        request: impl Future<Output = Result<(StatusCode, Vec<u8>), Failure>>,
    ) -> Result<(StatusCode, Vec<u8>), Failure> {
        let Some(database) = &self.database else {
            return request.await;
        };
        let asked_at = Instant::now();
        let outage_watch = self.wait_for_outage(database);
        // Only a GET is abandoned when the database hangs. Kong may still carry out a write.
        let response = tokio::select! {
            biased;
            response = request => response,
            Some(outage) = outage_watch, if method == Method::GET => return Err(outage),
        };

        // Blame the database only for these two failures, and only if it was down during the
        // request.
        match &response {
            Ok((StatusCode::INTERNAL_SERVER_ERROR, _)) => {
                // The check records its result in `last_outage`, which is read below.
                let _ = self.check_database().await;
            }
            // A silent API cannot be asked, so rely on what is recorded already.
            Err(failure) if failure.code == Code::ADMIN_API_UNREACHABLE => {}
            _ => return response,
        }
        match database.last_outage.since(asked_at) {
            Some(outage) => Err(outage),
            None => response,
        }
    }

    /// Waits until a check of the database fails. Returns the outage, or `None` if the check failed
    /// for another reason.
    async fn wait_for_outage(&self, database: &Database) -> Option<Failure> {
        // While the database hangs, `/status` still succeeds if Kong has a pooled connection left.
        // Each request uses one up, so keep asking.
        // This is no busy loop, because each check sleeps first.
        while self.check_in_rounds(database).await.is_ok() {}
        database.last_outage.ongoing()
    }

    /// Asks Kong whether it reaches its database, and records the start or the end of an outage.
    async fn update_outage_from_status(&self, database: &Database) -> Result<(), Failure> {
        let (status, body) = self.exchange(Method::GET, STATUS, None).await?;
        if parse_response::<Value>(STATUS, status, &body)?["database"]["reachable"] == false {
            return Err(database.record(OutageKind::Refuses));
        }
        database.last_outage.end();
        Ok(())
    }

    /// Checks the database while another request waits for it. Fails if it refuses or hangs.
    ///
    /// Each round requests `/status`, which needs the database, and sends a simple request that
    /// does not. The first answer to `/status` decides. Without one, the database hangs once the
    /// simple request has been answered in [`HANG_ROUNDS`] rounds. Rounds without any answer do not
    /// count, so slow workers are not mistaken for an outage.
    async fn check_in_rounds(&self, database: &Database) -> Result<(), Failure> {
        // Wait first, so that a fast request costs nothing extra.
        sleep(ROUND_LENGTH).await;

        // Each round asks anew, because one request may wait for a single busy worker.
        let mut status_requests = FuturesUnordered::new();
        let mut answered_rounds = 0;
        while answered_rounds < HANG_ROUNDS {
            status_requests.push(self.update_outage_from_status(database));
            tokio::select! {
                biased;
                Some(result) = status_requests.next() => return result,
                have_workers_answered = self.probe_workers() => {
                    if have_workers_answered {
                        answered_rounds += 1;
                    }
                }
            }
        }
        Err(database.record(OutageKind::Hangs))
    }

    /// Whether a worker answers a simple request within one round. Always takes the whole round.
    async fn probe_workers(&self) -> bool {
        let (answer, ()) = tokio::join!(
            timeout(ROUND_LENGTH, self.is_answering()),
            sleep(ROUND_LENGTH)
        );
        answer == Ok(true)
    }
}
