//! A database for nodes that a test can make unreachable. The stand-in's database is a directory. A
//! real one (`KCTL_TEST_PG=postgres://USER:PASSWORD@HOST:PORT`) is reached through a forwarder.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use reqwest::Url;

use crate::skip;

#[derive(Debug)]
pub enum Database {
    /// The stand-in's database.
    Directory(PathBuf),
    /// The database `name` on a real `server`. Kong reaches it through the local `port`.
    Forwarded {
        server: Url,
        port: u16,
        name: String,
        is_reachable: Arc<AtomicBool>,
    },
}

impl Database {
    /// Creates a database. Returns `None` if the tests run on a real Kong and `KCTL_TEST_PG` is not
    /// set.
    pub fn create(parent_dir: &Path) -> Option<Self> {
        if std::env::var_os("KCTL_TEST_KONG").is_none() {
            let directory = parent_dir.join("pg");
            std::fs::create_dir(&directory).unwrap();
            return Some(Self::Directory(directory));
        }
        let Ok(server) = std::env::var("KCTL_TEST_PG").map(|url| Url::parse(&url).unwrap()) else {
            skip("a real Kong needs KCTL_TEST_PG");
            return None;
        };
        let name = format!("kctl_gw_{}", uuid::Uuid::new_v4().simple());
        run_sql(&server, &format!("create database {name}"));
        let is_reachable = Arc::new(AtomicBool::new(true));
        let port = forward(server.clone(), is_reachable.clone());
        Some(Self::Forwarded {
            server,
            port,
            name,
            is_reachable,
        })
    }

    /// The lines of kong.conf that select this database.
    pub fn conf(&self) -> String {
        match self {
            Self::Directory(directory) => {
                format!(
                    "database = postgres\npg_host = {}\npg_database = kong\n",
                    directory.display()
                )
            }
            Self::Forwarded {
                server, port, name, ..
            } => format!(
                "database = postgres\n\
                 pg_host = 127.0.0.1\n\
                 pg_port = {port}\n\
                 pg_user = {}\n\
                 pg_password = {}\n\
                 pg_database = {name}\n",
                server.username(),
                server.password().unwrap_or_default()
            ),
        }
    }

    pub fn needs_bootstrap(&self) -> bool {
        matches!(self, Self::Forwarded { .. })
    }

    /// Makes the database unreachable, until [`Self::reconnect`].
    pub fn disconnect(&self) {
        match self {
            Self::Directory(directory) => {
                std::fs::rename(directory, directory.with_extension("away")).unwrap()
            }
            Self::Forwarded { is_reachable, .. } => is_reachable.store(false, Ordering::SeqCst),
        }
    }

    pub fn reconnect(&self) {
        match self {
            Self::Directory(directory) => {
                std::fs::rename(directory.with_extension("away"), directory).unwrap()
            }
            Self::Forwarded { is_reachable, .. } => is_reachable.store(true, Ordering::SeqCst),
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if let Self::Forwarded { server, name, .. } = self {
            run_sql(
                server,
                &format!("drop database if exists {name} with (force)"),
            );
        }
    }
}

fn run_sql(server: &Url, sql: &str) {
    let mut server = server.clone();
    server.set_path("postgres");
    let output = Command::new("psql")
        .args(["-q", "-d", server.as_str(), "-c", sql])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Forwards connections to the server, and cuts them while `is_reachable` is false. Returns the
/// local port.
fn forward(server: Url, is_reachable: Arc<AtomicBool>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(upstream) =
                TcpStream::connect((server.host_str().unwrap(), server.port().unwrap_or(5432)))
            else {
                continue;
            };
            if !is_reachable.load(Ordering::SeqCst) {
                continue;
            }
            let client_writer = client.try_clone().unwrap();
            let upstream_reader = upstream.try_clone().unwrap();
            let request_flag = is_reachable.clone();
            let response_flag = is_reachable.clone();
            std::thread::spawn(move || copy_while_reachable(client, upstream, &request_flag));
            std::thread::spawn(move || {
                copy_while_reachable(upstream_reader, client_writer, &response_flag)
            });
        }
    });
    port
}

/// Copies one direction of a connection, until it closes or `is_reachable` becomes false.
fn copy_while_reachable(mut from: TcpStream, mut to: TcpStream, is_reachable: &AtomicBool) {
    // The timeout lets an idle connection notice the outage.
    from.set_read_timeout(Some(std::time::Duration::from_millis(50)))
        .unwrap();
    let mut buffer = [0; 16384];
    while is_reachable.load(Ordering::SeqCst) {
        match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => {
                if to.write_all(&buffer[..count]).is_err() {
                    break;
                }
            }
            Err(e)
                if matches!(
                    e.kind(),
                    std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut
                ) => {}
            Err(_) => break,
        }
    }
    let _ = to.shutdown(Shutdown::Both);
    let _ = from.shutdown(Shutdown::Both);
}
