//! The etcd side of the comparison: three unchanged members, with TLS to clients and between each
//! other. Each client writes and reads a key of its own.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use kctl_inside_tests::fleet::members::TIMEOUTS;
use kctl_net::connection::Io;
use kctl_net::network::{Dialer, IoFuture, Listener, Network, Tcp, dialer};
use kctl_net::tls::{Authority, provider};
use kctl_tests::daemon::free_addresses;
use kctl_tests::resources::ChildGuard;
use kctl_tests::wait::until_async;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Uri};

use self::pb::kv_client::KvClient;
use self::pb::maintenance_client::MaintenanceClient;
use self::pb::{PutRequest, RangeRequest, StatusRequest};
use super::load::{CONNECTIONS, Client, Store, value};
use crate::harness::certificates;

/// etcd's v3 API, compiled from `proto/etcd.proto`.
#[allow(missing_debug_implementations, clippy::all)]
mod pb {
    tonic::include_proto!("etcdserverpb");
}

const MEMBERS: usize = 3;
/// Without this flag, which old versions lack, etcd passes encrypted gRPC through a slower HTTP
/// server.
const SEPARATE_HTTP_FLAG: &str = "--listen-client-http-urls";

#[derive(Debug)]
pub struct Etcd {
    addresses: Vec<String>,
    dialer: Dialer,
    _members: Vec<ChildGuard>,
}

impl Etcd {
    /// Starts the members; `None` if etcd is not on the PATH.
    pub fn start(dir: &Path) -> Option<Self> {
        let help = Command::new("etcd").arg("--help").output().ok()?;
        let has_separate_http = String::from_utf8_lossy(&[help.stdout, help.stderr].concat())
            .contains(SEPARATE_HTTP_FLAG);
        let authority = Authority::new(None).unwrap();
        let [cert, key, ca] =
            certificates::write(&certificates::issue(&authority, "member/1"), dir);

        let client_addresses = free_addresses(MEMBERS);
        let peer_addresses = free_addresses(MEMBERS);
        let http_addresses = free_addresses(MEMBERS);
        let cluster = (0..MEMBERS)
            .map(|n| format!("m{n}=https://{}", peer_addresses[n]))
            .collect::<Vec<_>>()
            .join(",");

        let mut members = Vec::new();
        for n in 0..MEMBERS {
            let client = format!("https://{}", client_addresses[n]);
            let peer = format!("https://{}", peer_addresses[n]);
            let http = format!("https://{}", http_addresses[n]);
            let mut command = Command::new("etcd");
            command
                .arg("--name")
                .arg(format!("m{n}"))
                .arg("--data-dir")
                .arg(dir.join(n.to_string()));
            command.args([
                "--initial-cluster",
                &cluster,
                "--initial-cluster-state",
                "new",
            ]);
            command.args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ]);
            command.args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ]);
            if has_separate_http {
                command.args([SEPARATE_HTTP_FLAG, &http]);
            }
            command
                .arg("--cert-file")
                .arg(&cert)
                .arg("--key-file")
                .arg(&key);
            command
                .arg("--peer-cert-file")
                .arg(&cert)
                .arg("--peer-key-file")
                .arg(&key);
            command
                .arg("--peer-trusted-ca-file")
                .arg(&ca)
                .arg("--peer-client-cert-auth");
            command.stdout(Stdio::null()).stderr(Stdio::null());
            members.push(ChildGuard::start(&mut command));
        }

        let dialer = dialer(Arc::new(Tls::trusting(&authority)), false);
        Some(Self {
            addresses: client_addresses,
            dialer,
            _members: members,
        })
    }

    async fn connect(&self, address: &str) -> Option<Channel> {
        // `Tls` already encrypts the connection, so the dialer must treat it as plain HTTP.
        self.dialer
            .connect(&format!("http://{address}"), TIMEOUTS)
            .await
            .ok()
    }

    async fn find_leader(&self) -> Option<&str> {
        for address in &self.addresses {
            let Some(channel) = self.connect(address).await else {
                continue;
            };
            let Ok(answer) = MaintenanceClient::new(channel.clone())
                .status(StatusRequest {})
                .await
            else {
                continue;
            };
            let status = answer.into_inner();
            if status.leader != 0 && status.header.is_some_and(|h| h.member_id == status.leader) {
                // The first leader of new members can lose the next election, so a write must
                // succeed first.
                let put = PutRequest {
                    key: b"first".to_vec(),
                    value: value().into(),
                };
                return KvClient::new(channel)
                    .put(put)
                    .await
                    .ok()
                    .map(|_| address.as_str());
            }
        }
        None
    }
}

impl Store for Etcd {
    type Client = EtcdClient;

    async fn connect_clients(&self, count: usize) -> Vec<EtcdClient> {
        let leader = until_async("a leader of etcd that takes writes", || self.find_leader()).await;
        let mut channels = Vec::new();
        for _ in 0..count.min(CONNECTIONS) {
            channels.push(self.connect(leader).await.unwrap());
        }

        (0..count)
            .map(|number| EtcdClient {
                api: KvClient::new(channels[number % channels.len()].clone()),
                key: format!("client-{number}").into(),
                value: value().into(),
            })
            .collect()
    }
}

#[derive(Debug)]
pub struct EtcdClient {
    api: KvClient<Channel>,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Client for EtcdClient {
    async fn write(&mut self) {
        self.api
            .put(PutRequest {
                key: self.key.clone(),
                value: self.value.clone(),
            })
            .await
            .unwrap();
    }

    async fn read(&mut self) {
        let response = self
            .api
            .range(RangeRequest {
                key: self.key.clone(),
            })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.kvs[0].value, self.value);
    }
}

/// Encrypts every connection that it opens. kctl's own clients insist on TLS 1.3, which etcd 3.4
/// lacks.
#[derive(Debug)]
struct Tls(Arc<ClientConfig>);

impl Tls {
    fn trusting(authority: &Authority) -> Self {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(authority.certificate.as_bytes()).unwrap())
            .unwrap();
        let versions = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions();
        let mut config = versions
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Self(Arc::new(config))
    }
}

impl Network for Tls {
    fn connect(&self, uri: Uri) -> IoFuture<'static, Io> {
        let host = ServerName::try_from(uri.host().unwrap().to_owned()).unwrap();
        let connector = TlsConnector::from(self.0.clone());
        Box::pin(async move {
            Ok(Box::new(connector.connect(host, Tcp.connect(uri).await?).await?) as Io)
        })
    }

    fn listen(&self, address: std::net::SocketAddr) -> IoFuture<'static, Box<dyn Listener>> {
        Tcp.listen(address)
    }
}
