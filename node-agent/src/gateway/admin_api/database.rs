//! Tells an outage of Kong's database from a fault of Kong or of a plugin.
//!
//! Without its database, Kong's APIs answer 500 or not at all, as they do with a broken plugin. Every request passes here, so all
//! callers get the same `DATABASE_UNREACHABLE`. A check decides, never the words of an error.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kctl_shared::codes::Code;
use kctl_shared::spec::{ConfigHome, Failure};
use parking_lot::Mutex;
use reqwest::{Method, StatusCode};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::{AdminApi, answer};
use crate::gateway::conf::kong_env::KongEnv;

/// Kong connects to its database for each answer to this path.
const STATUS: &str = "/status";
/// The database hangs if, in each of so many rounds, workers answer a simple request but not [`STATUS`].
const ROUNDS: usize = 4;
const ROUND: Duration = Duration::from_millis(700);
/// Postgres's `SSLRequest`. A server answers it with one byte, before any login.
const GREETING: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const GREETING_LIMIT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    Refuses,
    Hangs,
}

impl Loss {
    /// For how long requests still fail once the database is back. A hanging request waits for `pg_timeout`, by default 5 seconds.
    fn aftermath(self) -> Duration {
        match self {
            Self::Refuses => Duration::from_secs(1),
            Self::Hangs => Duration::from_secs(5),
        }
    }
}

#[derive(Debug)]
struct Outage {
    failure: Failure,
    loss: Loss,
    ended_at: Option<Instant>,
}

/// The latest outage that requests to one Kong have met. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct LastOutage(Arc<Mutex<Option<Outage>>>);

impl LastOutage {
    pub fn ongoing(&self) -> Option<Failure> {
        self.ongoing_or(|_, _| false)
    }

    /// The outage, unless it had ended by `moment`.
    pub fn since(&self, moment: Instant) -> Option<Failure> {
        self.ongoing_or(|ended_at, _| ended_at > moment)
    }

    /// The outage, while it may make requests of clients fail.
    pub fn affecting_clients(&self) -> Option<Failure> {
        self.ongoing_or(|ended_at, loss| ended_at.elapsed() < loss.aftermath())
    }

    pub fn end(&self) {
        if let Some(outage) = self.0.lock().as_mut() {
            outage.ended_at.get_or_insert_with(Instant::now);
        }
    }

    fn ongoing_or(&self, still_counts: impl Fn(Instant, Loss) -> bool) -> Option<Failure> {
        let last = self.0.lock();
        let outage = last.as_ref()?;
        outage
            .ended_at
            .is_none_or(|at| still_counts(at, outage.loss))
            .then(|| outage.failure.clone())
    }
}

#[derive(Clone, Debug)]
pub(super) struct Database {
    /// `HOST:PORT`, if it is Postgres.
    address: Option<String>,
    last_outage: LastOutage,
}

impl Database {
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

    /// The failure is the same on all nodes of the database, so that they have one problem.
    pub fn record(&self, loss: Loss) -> Failure {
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
            loss,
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
        // Both only read, so they can be dropped.
        tokio::select! {
            biased;
            told = self.ask_about(database) => told,
            told = self.watch_for_hang(database) => told,
        }
    }

    /// Finds out without Kong's help whether its Postgres leaves a new connection unanswered.
    pub async fn find_hanging_database(&self) -> Option<Failure> {
        let database = self.database.as_ref()?;
        let address = database.address.as_ref()?;
        let greeting = async {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(&GREETING).await?;
            stream.read_u8().await
        };
        timeout(GREETING_LIMIT, greeting)
            .await
            .is_err()
            .then(|| database.record(Loss::Hangs))
    }

    /// Awaits the answer to a request, and names the database if it is why Kong fails.
    pub(super) async fn unless_database_fails(
        &self,
        method: &Method,
        answering: impl Future<Output = Result<(StatusCode, Vec<u8>), Failure>>,
    ) -> Result<(StatusCode, Vec<u8>), Failure> {
        let Some(database) = &self.database else {
            return answering.await;
        };
        let asked_at = Instant::now();
        let hang = async {
            // A connection from Kong's pool passes its check, even if it hangs. Each check uses one up.
            while self.watch_for_hang(database).await.is_ok() {}
            database.last_outage.ongoing()
        };
        // A write is not given up early: Kong may still make it.
        let answer = tokio::select! {
            biased;
            answer = answering => answer,
            Some(outage) = hang, if method == Method::GET => return Err(outage),
        };

        match &answer {
            Ok((StatusCode::INTERNAL_SERVER_ERROR, _)) => drop(self.check_database().await),
            Err(failure) if failure.code == Code::ADMIN_API_UNREACHABLE => {}
            _ => return answer,
        }
        database.last_outage.since(asked_at).map_or(answer, Err)
    }

    async fn ask_about(&self, database: &Database) -> Result<(), Failure> {
        let (status, body) = self.exchange(Method::GET, STATUS, None).await?;
        if answer::<Value>(STATUS, status, &body)?["database"]["reachable"] == false {
            return Err(database.record(Loss::Refuses));
        }
        database.last_outage.end();
        Ok(())
    }

    /// Runs beside a request that needs the database, and asks nothing during its first round. A round in which the
    /// workers themselves are slow does not count.
    async fn watch_for_hang(&self, database: &Database) -> Result<(), Failure> {
        sleep(ROUND).await;
        // Each round asks anew, because one request may wait for a single busy worker.
        let mut questions = FuturesUnordered::new();
        let mut rounds = 0;
        while rounds < ROUNDS {
            questions.push(self.ask_about(database));
            let round = async { tokio::join!(timeout(ROUND, self.is_answering()), sleep(ROUND)).0 };
            tokio::select! {
                biased;
                Some(told) = questions.next() => return told,
                is_answering = round => rounds += usize::from(is_answering == Ok(true)),
            }
        }
        Err(database.record(Loss::Hangs))
    }
}
