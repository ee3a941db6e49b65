//! Three members, each in a process of its own, as in production. They have no nodes, unlike those
//! of `kctl dev`. The methods identify a member by its gRPC URL.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kctl_net::connection::Io;
use kctl_net::network::Timeouts;
use kctl_net::tls::Bearer;
use kctl_protocol::proto::v1::ClusterRequest;
use kctl_protocol::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_stand_in::dev::access::{DevCredentials, load_admin_credentials};
use kctl_tests::cluster::kctl_binary;
use kctl_tests::daemon::free_addresses;
use kctl_tests::resources::{ChildGuard, raise_open_files};
use kctl_tests::wait::until_async;
use kctl_tests::web;
use tokio::io::BufReader;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

const MEMBERS: usize = 3;
pub const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(5),
    keepalive: Duration::from_secs(5),
};

pub type Connection = InterceptedService<Channel, Bearer>;

fn reserve_addresses() -> Addresses {
    let [grpc, http, raft]: [String; 3] = free_addresses(3).try_into().unwrap();
    Addresses { grpc, http, raft }
}

#[derive(Debug)]
struct Member {
    process: ChildGuard,
    http_url: String,
}

/// Where a member listens, each as `IP:PORT`.
struct Addresses {
    grpc: String,
    http: String,
    raft: String,
}

#[derive(Debug)]
pub struct Members {
    dir: PathBuf,
    /// Absent in a cluster without encryption.
    pub access: Option<DevCredentials>,
    /// By gRPC URL.
    running: BTreeMap<String, Member>,
}

impl Members {
    pub fn start(dir: &Path, encrypted: bool) -> Self {
        // The members inherit the limit.
        raise_open_files();
        fs::create_dir_all(dir).unwrap();
        let access = encrypted.then(|| DevCredentials::new(dir).unwrap());
        let mut members = Self {
            dir: dir.to_owned(),
            access,
            running: BTreeMap::new(),
        };
        let addresses: Vec<Addresses> = (0..MEMBERS).map(|_| reserve_addresses()).collect();
        let member_entries: String = (1..)
            .zip(&addresses)
            .map(|(id, member_addresses)| members.member_entry(id, member_addresses))
            .collect();
        for (id, member_addresses) in (1..).zip(&addresses) {
            members.start_member(id, member_addresses, &member_entries, "");
        }
        members
    }

    fn url(&self, address: &str) -> String {
        let scheme = if self.access.is_some() {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{address}")
    }

    /// A member's line in the table `[members]` of a configuration.
    fn member_entry(&self, id: usize, addresses: &Addresses) -> String {
        let grpc = self.url(&addresses.grpc);
        let http = self.url(&addresses.http);
        let raft = self.url(&addresses.raft);
        format!("{id} = {{ grpc = {grpc:?}, http = {http:?}, raft = {raft:?} }}\n")
    }

    /// A connection as the administrator, who needs no credentials without encryption.
    pub async fn connect(&self, url: &str) -> Option<Connection> {
        let (_, token) = load_admin_credentials(&self.dir).unwrap();
        self.connect_as(url, token).await
    }

    pub async fn connect_as(&self, url: &str, token: Bearer) -> Option<Connection> {
        let (dialer, _) = load_admin_credentials(&self.dir).unwrap();
        Some(InterceptedService::new(
            dialer.connect(url, TIMEOUTS).await.ok()?,
            token,
        ))
    }

    /// Gets `path` as the administrator from the encrypted member with this gRPC URL, and returns
    /// the body.
    pub async fn open(&self, url: &str, path: &str) -> BufReader<Io> {
        let (dialer, _) = load_admin_credentials(&self.dir).unwrap();
        let http_url = format!("{}{path}", self.running[url].http_url);
        let (status, body) = web::open(
            &dialer,
            Some(&web::read_admin_token(&self.dir)),
            "GET",
            &http_url,
        )
        .await
        .unwrap();
        assert_eq!(status, 200, "{http_url}");
        body
    }

    /// Writes a context for kctl, and tells a person how to get to the dashboard of the encrypted
    /// member with this gRPC URL.
    pub fn prepare_login(&self, url: &str) -> String {
        let config = self.dir.join("kctl.toml");
        let credentials = self.access.as_ref().unwrap().context_toml();
        let context = format!(
            "current = \"bench\"\n[contexts.bench]\nendpoints = {:?}\n{credentials}",
            self.urls()
        );
        kctl_net::tls::write_private(&config, context.as_bytes()).unwrap();
        format!(
            "  KCTL_CONFIG={} {} dashboard\n  or open {} and log in with the token in {}",
            config.display(),
            kctl_binary().display(),
            self.running[url].http_url,
            self.dir.join("admin-token").display()
        )
    }

    /// Starts another member, which joins the cluster, and waits until it votes.
    pub async fn join(&mut self, id: usize) {
        let addresses = reserve_addresses();
        let join_setting = format!("join = {:?}\n", self.urls());
        let leader = self.leader().await;
        let own_entry = self.member_entry(id, &addresses);
        self.start_member(id, &addresses, &own_entry, &join_setting);

        until_async("the member to vote", || async {
            let mut client = ClusterServiceClient::new(self.connect(&leader).await?);
            let view = client.cluster(ClusterRequest {}).await.ok()?.into_inner();
            view.members
                .iter()
                .any(|m| m.id == id as u64 && m.role == "voter")
                .then_some(())
        })
        .await;
    }

    /// Writes a member's configuration and starts its process. `member_entries` is the content of
    /// the table `[members]`. `join_setting` is the line `join = …`, which a founding member lacks.
    fn start_member(
        &mut self,
        id: usize,
        Addresses { grpc, http, raft }: &Addresses,
        member_entries: &str,
        join_setting: &str,
    ) {
        let config = self.dir.join(format!("{id}.toml"));
        let data = self.dir.join(id.to_string());
        let listen = format!("grpc = {grpc:?}\nhttp = {http:?}\nraft = {raft:?}\n");
        let tls = self
            .access
            .as_ref()
            .map(DevCredentials::member_toml)
            .unwrap_or_default();
        let text = format!(
            "id = {id}\n\
             data_dir = {data:?}\n\
             {join_setting}\n\
             [listen]\n\
             {listen}\n\
             [members]\n\
             {member_entries}{tls}"
        );
        fs::write(&config, text).unwrap();

        let log = File::create(self.dir.join(format!("{id}.log"))).unwrap();
        let mut command = Command::new(kctl_binary());
        let process = ChildGuard::start(
            command
                .args(["control-plane", "--config"])
                .arg(config)
                .stderr(log),
        );
        let http_url = self.url(http);
        let url = self.url(grpc);
        self.running.insert(url, Member { process, http_url });
    }

    /// Each member's HTTP URL, where it shows the cluster.
    pub fn http_urls(&self) -> Vec<String> {
        self.running
            .values()
            .map(|member| member.http_url.clone())
            .collect()
    }

    pub fn urls(&self) -> Vec<String> {
        self.running.keys().cloned().collect()
    }

    pub fn process(&self, url: &str) -> &ChildGuard {
        &self.running[url].process
    }

    pub fn process_mut(&mut self, url: &str) -> &mut ChildGuard {
        &mut self.running.get_mut(url).unwrap().process
    }

    /// The gRPC URL of the leader.
    pub async fn leader(&self) -> String {
        until_async("a leader", || async {
            for url in self.running.keys() {
                let Some(connection) = self.connect(url).await else {
                    continue;
                };
                let mut client = ClusterServiceClient::new(connection);
                let Ok(view) = client.cluster(ClusterRequest {}).await else {
                    continue;
                };
                let view = view.into_inner();
                let leader = view.members.iter().find(|m| Some(m.id) == view.leader);
                if let Some(leader) = leader {
                    return Some(leader.address.clone());
                }
            }
            None
        })
        .await
    }
}
