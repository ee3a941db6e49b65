//! Calls the leader: tries the members in turn, follows redirections, and retries calls that are
//! safe to repeat.

mod artifact_cache;
mod leader_search;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use kctl_net::connection::Io;
use kctl_net::network::{Dialer, MAX_MESSAGE, Network, Tcp, Timeouts, dialer};
use kctl_net::tls::{Bearer, Keys, Material};
use kctl_protocol::audit::CLIENT_METADATA_KEY;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{self, ClusterView, StatusRequest, StatusView};
use tokio::sync::Mutex;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::context::ClusterContext;
use artifact_cache::ArtifactCache;
use leader_search::{LeaderSearch, may_succeed_elsewhere};

const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(2),
    keepalive: Duration::from_secs(5),
};

/// A connection that names the caller in every request.
pub type ClusterConnection = InterceptedService<Channel, CallerHeaders>;

/// Adds the caller's identity to each request.
#[derive(Clone, Debug)]
pub struct CallerHeaders {
    /// `user@host`, for the audit log of a cluster without credentials. Nothing verifies it.
    name: AsciiMetadataValue,
    token: Option<Bearer>,
}

impl CallerHeaders {
    fn new(token: Option<&str>) -> Result<Self, Fault> {
        let user = ["USER", "LOGNAME"]
            .iter()
            .find_map(|key| std::env::var(key).ok());
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let user = user.unwrap_or_else(|| rustix::process::getuid().as_raw().to_string());
        let name = format!("{user}@{}", host.trim());
        let name = name
            .parse()
            .unwrap_or_else(|_| AsciiMetadataValue::from_static("unknown"));
        let token = token.map(Bearer::new).transpose()?;
        Ok(Self { name, token })
    }
}

impl Interceptor for CallerHeaders {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request
            .metadata_mut()
            .insert(CLIENT_METADATA_KEY, self.name.clone());
        match &mut self.token {
            Some(bearer) => bearer.call(request),
            None => Ok(request),
        }
    }
}

/// The client of one gRPC service.
pub trait ServiceClient {
    /// A client that accepts answers as large as members may send them.
    fn over(connection: ClusterConnection) -> Self;
}

macro_rules! services {
    ($($name:ident: $module:ident::$client:ident,)+) => { $(
        pub type $name = v1::$module::$client<ClusterConnection>;

        impl ServiceClient for $name {
            fn over(connection: ClusterConnection) -> Self {
                Self::new(connection).max_decoding_message_size(MAX_MESSAGE)
            }
        }
    )+ };
}

services! {
    ArtifactApi: artifact_service_client::ArtifactServiceClient,
    AuthApi: auth_service_client::AuthServiceClient,
    ClusterApi: cluster_service_client::ClusterServiceClient,
    ChangeApi: change_service_client::ChangeServiceClient,
    ConfigApi: config_service_client::ConfigServiceClient,
    GroupApi: group_service_client::GroupServiceClient,
    NodeApi: node_service_client::NodeServiceClient,
    OperationApi: operation_service_client::OperationServiceClient,
    PluginApi: plugin_service_client::PluginServiceClient,
}

/// The connection of the last call that succeeded. The next call tries it first.
#[derive(Debug, Default)]
struct LastConnection(Mutex<Option<ClusterConnection>>);

/// A clone starts without a connection, because it may go to another thread. The thread that opened
/// a connection also drives it, so a shared one would stall while that thread waits at a prompt.
impl Clone for LastConnection {
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[derive(Clone, Debug)]
pub struct Client {
    /// The members' URLs and the user's credentials.
    pub context: ClusterContext,
    caller: CallerHeaders,
    dialer: Dialer,
    last_connection: LastConnection,
    pub artifacts: ArtifactCache,
    /// The control plane runs inside this process, for `--local`.
    pub is_local: bool,
}

impl Client {
    /// # Errors
    /// `CERTIFICATE_INVALID`, `TOKEN_MISTYPED`.
    pub fn new(context: ClusterContext) -> Result<Self, Fault> {
        let keys = context.keys()?;
        // Leave the token out unless all connections use TLS: --server may name an http:// address.
        let token = if keys.always_encrypts() {
            context.token.as_deref()
        } else {
            None
        };
        let caller = CallerHeaders::new(token)?;
        let dialer = dialer(Arc::new(Tcp), context.insecure).with_keys(keys);
        Ok(Self::with_dialer(context, caller, dialer))
    }

    fn with_dialer(context: ClusterContext, caller: CallerHeaders, dialer: Dialer) -> Self {
        Self {
            context,
            caller,
            dialer,
            last_connection: LastConnection::default(),
            artifacts: ArtifactCache::default(),
            is_local: false,
        }
    }

    /// A client that shows the certificate of this machine's member or node, in place of a token.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn with_machine_certificate(
        endpoints: Vec<String>,
        certificates: Material,
    ) -> Result<Self, Fault> {
        let insecure = false;
        let dialer = dialer(Arc::new(Tcp), insecure).with_keys(Keys::new(certificates)?);
        let context = ClusterContext {
            endpoints,
            ..ClusterContext::default()
        };
        Ok(Self::with_dialer(
            context,
            CallerHeaders::new(None)?,
            dialer,
        ))
    }

    /// A client of the member that runs inside this process.
    ///
    /// # Errors
    /// None in practice.
    pub fn local(url: String, network: Arc<dyn Network>) -> Result<Self, Fault> {
        let insecure = false;
        let context = ClusterContext {
            endpoints: vec![url],
            ..ClusterContext::default()
        };
        let caller = CallerHeaders::new(None)?;
        Ok(Self {
            is_local: true,
            ..Self::with_dialer(context, caller, dialer(network, insecure))
        })
    }

    /// The headers that name the caller in an HTTP request.
    ///
    /// # Errors
    /// Those of the interceptor.
    pub fn headers(&self) -> Result<HeaderMap, Fault> {
        let request = self
            .caller
            .clone()
            .call(Request::new(()))
            .map_err(|status| Fault::from_status(&status).0)?;
        Ok(request.into_parts().0.into_headers())
    }

    /// Connects to a member's HTTP endpoint and verifies its certificate.
    ///
    /// # Errors
    /// Those of [`Dialer::open`].
    pub async fn open(&self, url: &str) -> Result<Io, Fault> {
        self.dialer.open(url, TIMEOUTS).await
    }

    async fn connect(&self, url: &str) -> Result<Channel, Fault> {
        self.dialer.connect(url, TIMEOUTS).await.map_err(|fault| {
            if fault.code != Code::UNREACHABLE {
                return fault;
            }
            let without_url = fault.message.strip_prefix(&format!("{url}: "));
            let cause = without_url.unwrap_or(&fault.message);
            Fault::new(
                Code::UNREACHABLE,
                format!("no member answers at {url}: {cause}"),
            )
            .hint("check --server, and that the member runs; without a cluster, add --local")
        })
    }

    /// Connects to the member that answers first, without retries. A follower forwards calls to the
    /// leader.
    ///
    /// # Errors
    /// That of the last member to fail.
    pub async fn connect_any(&self) -> Result<ClusterConnection, Fault> {
        let attempts = self
            .context
            .endpoints
            .iter()
            .map(|url| Box::pin(self.connect(url)));
        let (channel, _) = futures_util::future::select_ok(attempts).await?;
        Ok(InterceptedService::new(channel, self.caller.clone()))
    }

    /// The status as the leader sees it.
    pub async fn status(&self) -> Result<StatusView, Fault> {
        self.unary(ClusterApi::status, StatusRequest {}).await
    }

    /// The cluster as the leader sees it; only the leader knows how far the other members are.
    pub async fn cluster(&self) -> Result<ClusterView, Fault> {
        Ok(self.status().await?.cluster.unwrap_or_default())
    }

    /// Sends one request to the leader, as [`Self::call`] does. `method` is e.g. `NodeApi::get`.
    pub async fn unary<A: ServiceClient, R: Clone, T>(
        &self,
        method: impl AsyncFn(&mut A, R) -> Result<Response<T>, Status>,
        request: R,
    ) -> Result<T, Fault> {
        let method = &method;
        let request = &request;
        let call =
            |connection| async move { method(&mut A::over(connection), request.clone()).await };
        Ok(self.call(call).await?.into_inner())
    }

    /// Makes a call to the leader. The call must be safe to repeat: a read, or a write with a
    /// request id.
    ///
    /// # Errors
    /// The call's own fault, or `UNREACHABLE` / `NO_QUORUM` after 15 s of retries.
    pub async fn call<T, F>(&self, mut send: impl FnMut(ClusterConnection) -> F) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let last_connection = self.last_connection.0.lock().await.clone();
        if let Some(connection) = last_connection {
            let fault = match send(connection).await {
                Ok(response) => return Ok(response),
                Err(status) => Fault::from_status(&status).0,
            };
            if !may_succeed_elsewhere(&fault) {
                return Err(fault);
            }
            *self.last_connection.0.lock().await = None;
        }

        let mut search = LeaderSearch::start(self);
        loop {
            let connection = search.connect().await?;
            match send(connection.clone()).await {
                Ok(response) => {
                    *self.last_connection.0.lock().await = Some(connection);
                    return Ok(response);
                }
                Err(status) => search.handle_error(&status).await?,
            }
        }
    }
}
