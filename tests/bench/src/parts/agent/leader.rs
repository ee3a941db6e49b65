//! A leader without consensus, for one agent: it sends the specs that the benchmark gives it, and serves their artifacts.
//!
//! A real leader splits a change into steps with barriers. Their time is not the agent's.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kctl_control_plane::access::Acceptor;
use kctl_net::tls::{Alpn, Keys, Material};
use kctl_shared::proto::agent::agent_service_server::{AgentService, AgentServiceServer};
use kctl_shared::proto::agent::{
    self as pb, agent_message::Body as Up, control_message::Body as Down,
};
use kctl_shared::proto::v1;
use kctl_shared::proto::v1::artifact_service_server::{ArtifactService, ArtifactServiceServer};
use kctl_shared::spec::{NodeSpec, NodeStatus};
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
    pub spec: watch::Sender<Option<NodeSpec>>,
    pub status: watch::Receiver<NodeStatus>,
    _tasks: JoinSet<()>,
}

impl ScriptedLeader {
    /// `artifacts` are by digest.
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

        let (accepted, connections) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { while accepted.send(acceptor.next().await).await.is_ok() {} });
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

type Answer<T> = Result<Response<T>, Status>;

fn unexpected<T>() -> Answer<T> {
    Err(Status::unimplemented(
        "the specs of this benchmark do not need this method",
    ))
}

struct Sessions {
    specs: watch::Receiver<Option<NodeSpec>>,
    reports: watch::Sender<NodeStatus>,
}

#[tonic::async_trait]
impl AgentService for Sessions {
    type SessionStream = BoxStream<pb::ControlMessage>;
    type FetchEntitiesStream = BoxStream<pb::EntityChunk>;
    type FetchConfigsStream = BoxStream<pb::EntityChunk>;
    type BootArtifactStream = BoxStream<pb::EntityChunk>;

    async fn session(
        &self,
        r: Request<Streaming<pb::AgentMessage>>,
    ) -> Answer<Self::SessionStream> {
        let reports = self.reports.clone();
        let acks = r
            .into_inner()
            .filter_map(move |message| match message.ok()?.body? {
                Up::Heartbeat(beat) => Some(Down::Ack(pb::Ack { seq: beat.seq })),
                Up::Status(status) => {
                    reports.send_replace(status.try_into().unwrap());
                    None
                }
                Up::Hello(_) | Up::References(_) => None,
            });
        let specs = WatchStream::new(self.specs.clone())
            .filter_map(|spec| Some(Down::Spec((&spec?).into())));

        let welcome = pb::Welcome {
            epoch: EPOCH,
            heartbeat_ms: 2_000,
            ..pb::Welcome::default()
        };
        let messages = tokio_stream::once(Down::Welcome(welcome)).chain(specs.merge(acks));
        Ok(Response::new(Box::pin(
            messages.map(|body| Ok(pb::ControlMessage { body: Some(body) })),
        )))
    }

    async fn save_entities(
        &self,
        _: Request<Streaming<pb::SaveEntitiesMessage>>,
    ) -> Answer<pb::SaveEntitiesResponse> {
        unexpected()
    }

    async fn fetch_entities(
        &self,
        _: Request<pb::EntityWork>,
    ) -> Answer<Self::FetchEntitiesStream> {
        unexpected()
    }

    async fn fetch_configs(&self, _: Request<pb::ConfigWork>) -> Answer<Self::FetchConfigsStream> {
        unexpected()
    }

    async fn answer_configs(
        &self,
        _: Request<Streaming<pb::ConfigAnswerMessage>>,
    ) -> Answer<pb::ConfigAnswered> {
        unexpected()
    }

    async fn goodbye(&self, _: Request<pb::GoodbyeRequest>) -> Answer<pb::GoodbyeResponse> {
        unexpected()
    }

    async fn boot_spec(&self, _: Request<pb::BootRequest>) -> Answer<pb::BootSpecResponse> {
        unexpected()
    }

    async fn report_failed_start(
        &self,
        _: Request<pb::FailedStartRequest>,
    ) -> Answer<pb::FailedStartResponse> {
        unexpected()
    }

    async fn boot_artifact(&self, _: Request<pb::BootRequest>) -> Answer<Self::BootArtifactStream> {
        unexpected()
    }
}

struct Artifacts(BTreeMap<String, Bytes>);

#[tonic::async_trait]
impl ArtifactService for Artifacts {
    type DownloadStream = BoxStream<v1::Chunk>;

    async fn download(&self, r: Request<v1::DownloadRequest>) -> Answer<Self::DownloadStream> {
        let data = self.0[&r.get_ref().digest].to_vec();
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(v1::Chunk {
            data,
        })))))
    }

    async fn upload(&self, _: Request<Streaming<v1::UploadMessage>>) -> Answer<v1::UploadResponse> {
        unexpected()
    }

    async fn import(&self, _: Request<v1::ImportRequest>) -> Answer<v1::ImportResponse> {
        unexpected()
    }
}
