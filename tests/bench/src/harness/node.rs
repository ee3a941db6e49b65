//! Starts a Kong without a database, and watches how a reload replaces its nginx workers.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kctl_tests::daemon::free_addresses;
use kctl_tests::workers::{Workers, master_pid};
use serde_json::Value;
use tempfile::TempDir;

use super::commands::RecordingKong;
use super::plugin;

const WORKERS: usize = 2;
/// It has an entity, because Kong with an empty configuration is never ready.
const DECLARATIVE_FILE: &str =
    "_format_version: '3.0'\nservices:\n- name: s\n  url: http://127.0.0.1:9\n";
const TIMEOUT: Duration = Duration::from_mins(1);

/// Where a Kong without a database gets its configuration from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigSource {
    File,
    /// After a reload of such a Kong, the agent also waits for Kong's event broker.
    Posted,
}

/// A running Kong in a temporary directory. Dropping it stops Kong.
#[derive(Debug)]
pub struct Node {
    pub temp: TempDir,
    pub kong: RecordingKong,
    admin_url: String,
    status_url: String,
    client: reqwest::Client,
}

impl Node {
    /// Starts a node with the Kong at `bin`, and records its commands.
    pub async fn start(bin: &Path, source: ConfigSource) -> Self {
        let temp = super::create_temp_dir("kctl-bench-");
        let kong = RecordingKong::new(bin, temp.path().join("bin"), temp.path().join("p"));
        let addresses = free_addresses(3);
        let [proxy, admin, status] = [0, 1, 2].map(|n: usize| &addresses[n]);
        let mut text = format!(
            "prefix = {}\n\
             database = off\n\
             proxy_listen = {proxy}\n\
             admin_listen = {admin}\n\
             status_listen = {status}\n\
             admin_gui_listen = off\n\
             anonymous_reports = off\n\
             nginx_worker_processes = {WORKERS}\n\
             plugins = bundled\n",
            temp.path().join("p").display()
        );
        if source == ConfigSource::File {
            let file = temp.path().join("kong.yml");
            fs::write(&file, DECLARATIVE_FILE).unwrap();
            text += &format!("declarative_config = {}\n", file.display());
        }
        fs::write(temp.path().join("kong.conf"), text).unwrap();
        let client = kctl_net::http::direct_client()
            .pool_max_idle_per_host(0)
            .timeout(Duration::from_secs(5))
            .build()
            .unwrap();
        let node = Self {
            temp,
            kong,
            admin_url: format!("http://{admin}/"),
            status_url: format!("http://{status}/status/ready"),
            client,
        };

        node.run(&["start", "-c", &node.conf().to_string_lossy()], &[]);
        let ready_status = match source {
            ConfigSource::File => Some(200),
            ConfigSource::Posted => node.ready_status().await,
        };
        node.wait_for_new_workers(&BTreeSet::new(), None, ready_status)
            .await;
        node
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    pub fn conf(&self) -> PathBuf {
        self.path("kong.conf")
    }

    pub fn prefix(&self) -> PathBuf {
        self.path("p")
    }

    /// Runs one of Kong's commands, in the environment that the agent gives it.
    pub fn run(&self, args: &[&str], environment: &[(&str, &str)]) {
        let mut command = Command::new(self.kong.bin());
        command
            .args(args)
            .current_dir("/")
            .env_clear()
            .envs(environment.iter().copied());
        for key in ["PATH", "HOME"] {
            command.env(key, std::env::var_os(key).unwrap_or_default());
        }
        let output = command.output().unwrap();
        assert!(output.status.success(), "kong {args:?}: {output:?}");
    }

    pub fn workers(&self) -> Workers {
        Workers::of(&self.prefix())
    }

    /// Waits until all workers are new, the Admin API lists `version` of the plugin (or no plugin
    /// for `None`), and Kong's readiness endpoint answers `ready_status`, if that is given.
    pub async fn wait_for_new_workers(
        &self,
        old_workers: &BTreeSet<i32>,
        version: Option<&str>,
        ready_status: Option<u16>,
    ) {
        let start = Instant::now();
        loop {
            let workers = self.workers();
            if workers.have_replaced(old_workers, WORKERS)
                && self.lists_version(version).await
                && (ready_status.is_none() || self.ready_status().await == ready_status)
            {
                return;
            }
            assert!(
                start.elapsed() < TIMEOUT,
                "{workers:?}: workers were not replaced, see {}",
                self.prefix().display()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Waits until all workers of former configurations have ended.
    pub async fn wait_until_drained(&self) {
        let start = Instant::now();
        while self.workers().draining > 0 {
            assert!(
                start.elapsed() < TIMEOUT,
                "old workers did not end, see {}",
                self.prefix().display()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Whether the Admin API answers, and lists `version` of the plugin (or no plugin for `None`).
    async fn lists_version(&self, version: Option<&str>) -> bool {
        let Ok(response) = self.client.get(&self.admin_url).send().await else {
            return false;
        };
        let Ok(root) = response.json::<Value>().await else {
            return false;
        };
        root["plugins"]["available_on_server"][plugin::NAME]["version"].as_str() == version
    }

    /// The HTTP status of Kong's readiness endpoint.
    pub async fn ready_status(&self) -> Option<u16> {
        let response = self.client.get(&self.status_url).send().await.ok()?;
        Some(response.status().as_u16())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let Some(pid) = master_pid(&self.prefix()) else {
            return;
        };
        let _ = Command::new("kill").arg(pid.to_string()).status();
        let start = Instant::now();
        while Path::new("/proc").join(pid.to_string()).exists() && start.elapsed() < TIMEOUT {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
