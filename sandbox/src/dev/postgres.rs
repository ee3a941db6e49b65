//! Creates a separate database for a real Kong, in a Postgres server on this machine.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde::{Deserialize, Serialize};
use tokio_postgres::{Config, NoTls, config::Host};

const DEFAULT_PORT: u16 = 5432;

/// A database and how Kong connects to it. The password comes from the command line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DevDatabase {
    /// URL of the server, from the command line.
    pub server: String,
    pub host: String,
    pub port: u16,
    pub user: String,
    pub password: String,
    pub name: String,
}

fn postgres_fault(error: impl std::fmt::Display) -> Fault {
    Fault::new(Code::POSTGRES, format!("{error}")).hint(
        "check --pg: postgres://user:password@127.0.0.1:5432, a user who may create databases",
    )
}

fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host
            .parse::<std::net::IpAddr>()
            .is_ok_and(|ip| ip.is_loopback())
}

impl DevDatabase {
    /// Makes a fresh database.
    ///
    /// # Errors
    /// `POSTGRES`, also for a server that is not on loopback.
    pub async fn create(server: &str) -> Result<Self, Fault> {
        let config: Config = server.parse().map_err(postgres_fault)?;
        let host = match config.get_hosts() {
            [Host::Tcp(host)] if is_loopback(host) => host.clone(),
            _ => return Err(postgres_fault("the server must be one address on loopback")),
        };
        let database = Self {
            server: server.to_owned(),
            host,
            port: config.get_ports().first().copied().unwrap_or(DEFAULT_PORT),
            user: config.get_user().unwrap_or("postgres").to_owned(),
            password: String::from_utf8_lossy(config.get_password().unwrap_or_default())
                .into_owned(),
            name: format!("kctl_dev_{}", uuid::Uuid::new_v4().simple()),
        };
        database
            .execute(&format!("CREATE DATABASE {}", database.name))
            .await?;
        Ok(database)
    }

    /// Drops the database, even if clients are still connected to it.
    ///
    /// # Errors
    /// `POSTGRES`.
    pub async fn drop(&self) -> Result<(), Fault> {
        self.execute(&format!(
            "DROP DATABASE IF EXISTS {} WITH (FORCE)",
            self.name
        ))
        .await
    }

    async fn execute(&self, statement: &str) -> Result<(), Fault> {
        let mut config: Config = self.server.parse().map_err(postgres_fault)?;
        if config.get_dbname().is_none() {
            config.dbname("postgres");
        }
        let (client, connection) = config.connect(NoTls).await.map_err(postgres_fault)?;
        let connection = tokio::spawn(connection);
        let result = client
            .batch_execute(statement)
            .await
            .map_err(postgres_fault);
        // The connection's task ends once its client is gone.
        drop(client);
        drop(connection.await);
        result
    }

    /// The lines of `kong.conf` that select this database.
    pub fn kong_conf(&self) -> String {
        format!(
            "database = postgres\n\
             pg_host = {}\n\
             pg_port = {}\n\
             pg_user = {}\n\
             pg_password = {}\n\
             pg_database = {}\n",
            self.host, self.port, self.user, self.password, self.name
        )
    }
}
