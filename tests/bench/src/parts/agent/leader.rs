//! A leader without consensus, for one agent: it sends the specs that the benchmark gives it, and
//! serves their artifacts.
//!
//! A real leader splits a change into steps with barriers. Their time is not the agent's.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kctl_control_plane::access::Acceptor;
use kctl_net::tls::{Alpn, Keys, Material};
use kctl_protocol::proto::agent::agent_service_server::{AgentService, AgentServiceServer};
use kctl_protocol::proto::agent::{
    self as pb, agent_message::Body as FromAgent, control_message::Body as ToAgent,
};
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::artifact_service_server::{ArtifactService, ArtifactServiceServer};
use kctl_protocol::spec::{NodeSpec, NodeStatus};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::codegen::BoxStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

pub const EPOCH: u64 = 1;

pub struct ScriptedLeader {
    pub url: String,
    /// A spec that is set here goes to the agent.
    pub spec: watch::Sender<Option<NodeSpec>>,
    /// The agent's latest report.
    pub status: watch::Receiver<NodeStatus>,
    _tasks: JoinSet<()>,
}

impl ScriptedLeader {
    /// Starts the server on loopback. `artifacts` maps digests to their bytes.
    pub async fn start(certificate: Material, artifacts: BTreeMap<String, Bytes>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let keys = Keys::new(certificate).unwrap();
        let mut acceptor = Acceptor::new(Box::new(listener), keys, Alpn::Grpc, Arc::new(|| false));

        let (spec, specs) = watch::channel(None);
        let (reports, status) = watch::channel(NodeStatus::default());
        let server = Server::builder()
            .add_service(AgentServiceServer::new(Sessions { specs, reports }))
            .add_service(ArtifactServiceServer::new(Artifacts(artifacts)));

        let (connection_sender, connections) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        tasks.spawn(
            async move { while connection_sender.send(acceptor.next().await).await.is_ok() {} },
        );
        let connections = ReceiverStream::new(connections).map(Ok::<_, std::io::Error>);
        tasks.spawn(async move { server.serve_with_incoming(connections).await.unwrap() });
        Self {
            url,
            spec,
            status,
            _tasks: tasks,
        }
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

fn reject_call<T>() -> RpcResult<T> {
    Err(Status::unimplemented(
        "the specs of this benchmark do not need this method",
    ))
}

struct Sessions {
    specs: watch::Receiver<Option<NodeSpec>>,
    reports: watch::Sender<NodeStatus>,
}

impl AgentService for Sessions {
    type SessionStream = BoxStream<pb::ControlMessage>;
    type FetchEntitiesStream = BoxStream<pb::EntityChunk>;
    type FetchConfigsStream = BoxStream<pb::EntityChunk>;
    type BootArtifactStream = BoxStream<pb::EntityChunk>;

    /// Welcomes the agent, then sends it each new spec and acknowledges its heartbeats.
    async fn session(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> RpcResult<Self::SessionStream> {
        let reports = self.reports.clone();
        let acks = request
            .into_inner()
            .filter_map(move |message| match message.ok()?.body? {
                FromAgent::Heartbeat(beat) => Some(ToAgent::Ack(pb::Ack { seq: beat.seq })),
                FromAgent::Status(status) => {
                    reports.send_replace(status.try_into().unwrap());
                    None
                }
                FromAgent::Hello(_) | FromAgent::References(_) => None,
            });
        let specs = WatchStream::new(self.specs.clone())
            .filter_map(|spec| Some(ToAgent::Spec((&spec?).into())));

        let welcome = pb::Welcome {
            epoch: EPOCH,
            heartbeat_ms: 2_000,
            ..pb::Welcome::default()
        };
        let messages = tokio_stream::once(ToAgent::Welcome(welcome)).chain(specs.merge(acks));
        Ok(Response::new(Box::pin(
            messages.map(|body| Ok(pb::ControlMessage { body: Some(body) })),
        )))
    }

    async fn save_entities(
        &self,
        _: Request<Streaming<pb::SaveEntitiesMessage>>,
    ) -> RpcResult<pb::SaveEntitiesResponse> {
        reject_call()
    }

    async fn fetch_entities(
        &self,
        _: Request<pb::EntityWork>,
    ) -> RpcResult<Self::FetchEntitiesStream> {
        reject_call()
    }

    async fn fetch_configs(
        &self,
        _: Request<pb::ConfigWork>,
    ) -> RpcResult<Self::FetchConfigsStream> {
        reject_call()
    }

    async fn answer_configs(
        &self,
        _: Request<Streaming<pb::ConfigAnswerMessage>>,
    ) -> RpcResult<pb::ConfigAnswered> {
        reject_call()
    }

    async fn goodbye(&self, _: Request<pb::GoodbyeRequest>) -> RpcResult<pb::GoodbyeResponse> {
        reject_call()
    }

    async fn boot_spec(&self, _: Request<pb::BootRequest>) -> RpcResult<pb::BootSpecResponse> {
        reject_call()
    }

    async fn report_failed_start(
        &self,
        _: Request<pb::FailedStartRequest>,
    ) -> RpcResult<pb::FailedStartResponse> {
        reject_call()
    }

    async fn boot_artifact(
        &self,
        _: Request<pb::BootRequest>,
    ) -> RpcResult<Self::BootArtifactStream> {
        reject_call()
    }
}

struct Artifacts(BTreeMap<String, Bytes>);

impl ArtifactService for Artifacts {
    type DownloadStream = BoxStream<v1::Chunk>;

    async fn download(
        &self,
        request: Request<v1::DownloadRequest>,
    ) -> RpcResult<Self::DownloadStream> {
        let data = self.0[&request.get_ref().digest].to_vec();
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(v1::Chunk {
            data,
        })))))
    }

    async fn upload(
        &self,
        _: Request<Streaming<v1::UploadMessage>>,
    ) -> RpcResult<v1::UploadResponse> {
        reject_call()
    }

    async fn import(&self, _: Request<v1::ImportRequest>) -> RpcResult<v1::ImportResponse> {
        reject_call()
    }
}
