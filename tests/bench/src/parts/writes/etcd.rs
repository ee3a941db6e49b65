//! Three members of an unchanged etcd under load, with TLS to clients and between each other. A client's record is a key.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use kctl_net::network::{Dialer, Io, IoFuture, Listener, Network, Tcp, dialer};
use kctl_net::tls::{Authority, provider};
use kctl_tests::fleet::members::TIMEOUTS;
use kctl_tests::members::Members;
use kctl_tests::resources::ChildGuard;
use kctl_tests::wait::until_async;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::{PutRequest, RangeRequest, StatusRequest};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Uri};

use super::load::{CONNECTIONS, Client, Store, value};
use crate::harness::certificates;

/// etcd's v3 API, compiled from `proto/etcd.proto`.
#[allow(missing_debug_implementations, clippy::all)]
mod pb {
    tonic::include_proto!("etcdserverpb");
}

const MEMBERS: usize = 3;
/// Without this flag, which old versions lack, etcd passes encrypted gRPC through a slower HTTP server.
const HTTP_APART: &str = "--listen-client-http-urls";

#[derive(Debug)]
pub struct Etcd {
    addresses: Vec<String>,
    dialer: Dialer,
    _members: Vec<ChildGuard>,
}

impl Etcd {
    /// Starts them; `None` if etcd is not on the PATH.
    pub fn start(dir: &Path) -> Option<Self> {
        let help = Command::new("etcd").arg("--help").output().ok()?;
        let has_http_apart =
            String::from_utf8_lossy(&[help.stdout, help.stderr].concat()).contains(HTTP_APART);
        let authority = Authority::new(None).unwrap();
        let [cert, key, ca] =
            certificates::write(&certificates::issue(&authority, "member/1"), dir);

        let free = Members::free_addresses(3 * MEMBERS);
        let url = |kind: usize, n: usize| format!("https://{}", free[kind * MEMBERS + n]);
        let cluster = (0..MEMBERS)
            .map(|n| format!("m{n}={}", url(1, n)))
            .collect::<Vec<_>>()
            .join(",");
        let start = |n: usize| {
            let [client, peer, http] = [0, 1, 2].map(|kind| url(kind, n));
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
            if has_http_apart {
                command.args([HTTP_APART, &http]);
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
            ChildGuard::start(command.stdout(Stdio::null()).stderr(Stdio::null()))
        };

        let dialer = dialer(Arc::new(Tls::trusting(&authority)), false);
        Some(Self {
            addresses: free[..MEMBERS].to_vec(),
            dialer,
            _members: (0..MEMBERS).map(start).collect(),
        })
    }

    async fn connect(&self, address: &str) -> Option<Channel> {
        // The encryption is below the dialer.
        self.dialer
            .connect(&format!("http://{address}"), TIMEOUTS)
            .await
            .ok()
    }

    async fn leader(&self) -> Option<&str> {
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
                // The first leader of new members can lose the next election, so a write must succeed first.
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
    type Client = KeyOwner;

    async fn clients(&self, count: usize) -> Vec<KeyOwner> {
        let leader = until_async("a leader of etcd that takes writes", || self.leader()).await;
        let mut channels = Vec::new();
        for _ in 0..count.min(CONNECTIONS) {
            channels.push(self.connect(leader).await.unwrap());
        }

        let client = |(number, channel): (usize, &Channel)| KeyOwner {
            api: KvClient::new(channel.clone()),
            key: format!("client-{number}").into(),
            value: value().into(),
        };
        (0..count)
            .zip(channels.iter().cycle())
            .map(client)
            .collect()
    }
}

#[derive(Debug)]
pub struct KeyOwner {
    api: KvClient<Channel>,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Client for KeyOwner {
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
        let read = self
            .api
            .range(RangeRequest {
                key: self.key.clone(),
            })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(read.kvs[0].value, self.value);
    }
}

/// Encrypts every connection that it opens. kctl's own clients insist on TLS 1.3, which etcd 3.4 lacks.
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
