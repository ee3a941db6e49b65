//! Starts a member's HTTP router on a free port, with a fake member behind it, and builds the
//! status views that it shows.

use std::sync::Arc;

use kctl_control_plane::access::Caller;
use kctl_control_plane::http;
use kctl_control_plane::http::state::{
    ConfiguredPlugin, Gauges, HttpState, MemberReadiness, MemberReads,
};
use kctl_protocol::attention;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    AuditRequest, AuditResponse, ChangeStepView, ChangeView, ClusterView, Condition, ErrorView,
    MemberView, NodePluginView, NodeStepView, NodeView, OperationView, PluginView,
    ReleaseChangeView, StatusView, StepView, WaitingOn,
};
use kctl_protocol::time::Timestamp;
use kctl_storage::artifacts::CachedArtifact;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The only release that the member does not have.
const PRUNED_DIGEST: &str = "pruned";

pub fn client() -> reqwest::Client {
    kctl_net::http::direct_client().build().unwrap()
}

pub struct Server {
    pub url: String,
    pub views: watch::Sender<Arc<StatusView>>,
    pub shutdown: CancellationToken,
    _shutdown_on_drop: DropGuard,
}

impl Server {
    pub async fn start(view: StatusView) -> Self {
        Self::start_with(view, Ok(())).await
    }

    pub async fn start_with(view: StatusView, readiness: MemberReadiness) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (views, receiver) = watch::channel(Arc::new(view));
        let shutdown = CancellationToken::new();
        let state = HttpState {
            views: receiver,
            grpc: tonic::service::Routes::default(),
            member: 2,
            version: "0.1.0",
            reads: Arc::new(FakeMember(readiness)),
            counters: Default::default(),
            authorizer: None,
            vault: None,
            allowed_hosts: http::hosts_for(address, []),
            shutdown: shutdown.clone(),
        };
        let token = shutdown.clone();
        let serving = axum::serve(listener, http::router(state))
            .with_graceful_shutdown(token.cancelled_owned());
        tokio::spawn(async move { serving.await });
        Self {
            url: format!("http://{address}"),
            views,
            _shutdown_on_drop: shutdown.clone().drop_guard(),
            shutdown,
        }
    }

    pub async fn get(&self, path: &str) -> reqwest::Response {
        client()
            .get(format!("{}{path}", self.url))
            .send()
            .await
            .unwrap()
    }

    pub async fn text(&self, path: &str) -> String {
        self.get(path).await.text().await.unwrap()
    }

    pub async fn json(&self, path: &str) -> serde_json::Value {
        serde_json::from_str(&self.text(path).await).unwrap()
    }
}

/// A member with one ended operation, one revision and one change.
struct FakeMember(MemberReadiness);

#[tonic::async_trait]
impl MemberReads for FakeMember {
    fn readiness(&self) -> MemberReadiness {
        self.0.clone()
    }

    fn gauges(&self) -> Gauges {
        Gauges {
            term: 7,
            is_leader: true,
            applied_index: 41,
        }
    }

    fn ended_operations(&self, limit: usize, group: Option<&str>) -> Vec<OperationView> {
        [ended_operation()]
            .into_iter()
            .filter(|o| group.is_none_or(|group| o.group == group))
            .take(limit)
            .collect()
    }

    fn operation_outlines(&self, limit: usize, _: Option<&str>) -> Vec<OperationView> {
        self.ended_operations(limit, None)
    }

    fn operation(&self, id: &str) -> Option<OperationView> {
        Some(ended_operation()).filter(|o| o.id == id)
    }

    fn changes(&self, group: &str) -> Vec<ChangeView> {
        [change()]
            .into_iter()
            .filter(|change| change.group == group)
            .collect()
    }

    fn configured_plugins(&self) -> Vec<ConfiguredPlugin> {
        vec![ConfiguredPlugin {
            name: "key-auth".into(),
            group: "default".into(),
        }]
    }

    fn has_release(&self, digest: &str) -> bool {
        digest != PRUNED_DIGEST
    }

    fn audit(&self, _: &AuditRequest) -> AuditResponse {
        AuditResponse::default()
    }

    async fn artifact(&self, digest: Digest, _: Option<Caller>) -> Result<CachedArtifact, Fault> {
        Err(Fault::new(
            Code::ARTIFACT_NOT_FOUND,
            format!("{digest} is not here"),
        ))
    }
}

pub fn not_ready() -> MemberReadiness {
    Err(Fault::new(Code::NO_QUORUM, "no leader is known"))
}

/// A node whose Kong runs, and has the plugin rate-guard in `plugin_state`.
pub fn node(id: &str, state: &str, plugin_state: &str) -> NodeView {
    let plugin = NodePluginView {
        name: "rate-guard".into(),
        version: "1.2.0".into(),
        stage: if plugin_state == "healthy" {
            "Enabled"
        } else {
            "Installed"
        }
        .into(),
        state: plugin_state.into(),
        ..Default::default()
    };
    NodeView {
        id: id.into(),
        group: "default".into(),
        state: state.into(),
        kong_version: "3.9.1".into(),
        kong_state: "running".into(),
        ready: true,
        plugins: vec![plugin],
        ..Default::default()
    }
}

fn step(name: &str, wave: u32, phase: &str, nodes: &[(&str, &str)]) -> StepView {
    let nodes = nodes.iter().map(|(node, status)| NodeStepView {
        node: (*node).into(),
        status: (*status).into(),
        ..Default::default()
    });
    StepView {
        name: name.into(),
        wave,
        phase: phase.into(),
        nodes: nodes.collect(),
        ..Default::default()
    }
}

fn ended_operation() -> OperationView {
    let error = ErrorView {
        code: "MISSING_DEPENDENCY".into(),
        message: "module 'resty.foo' not found".into(),
    };
    OperationView {
        id: "op-ended".into(),
        change: 7,
        kind: "install".into(),
        plugins: vec!["broken".into()],
        version: "0.0.1".into(),
        group: "default".into(),
        phase: "Failed".into(),
        error: Some(error),
        finished_at: Timestamp(1_700_000_000_000).to_proto().into(),
        ..Default::default()
    }
}

/// Three members, three nodes in different states, and an install whose second wave waits for one
/// of them.
pub fn view() -> StatusView {
    let member = |id: u64, state: &str| MemberView {
        id,
        role: "voter".into(),
        state: state.into(),
        applied_index: 41,
        http: format!("http://127.0.0.1:{}", 7000 + id),
        ..Default::default()
    };
    let members = vec![
        member(1, "leader"),
        member(2, "follower"),
        member(3, "unreachable"),
    ];
    let mut lost = node("kong-c3", "Lost", "unreachable");
    lost.conditions.push(Condition {
        code: "DRIFT".into(),
        message: "kong.conf cannot be parsed".into(),
        facts: None,
    });
    let view = StatusView {
        cluster: Some(ClusterView {
            leader: Some(1),
            term: 7,
            members,
            epoch: 1,
            ..ClusterView::default()
        }),
        nodes: vec![
            node("kong-a1", "Live", "healthy"),
            node("kong-b2", "Suspect", "proving"),
            lost,
        ],
        plugins: vec![PluginView {
            name: "rate-guard".into(),
            version: "1.2.0".into(),
            group: "default".into(),
            stage: "Installed".into(),
            nodes_enabled: 1,
            nodes_total: 3,
            operation: "op-1".into(),
            ..Default::default()
        }],
        operations: vec![OperationView {
            id: "op-1".into(),
            change: 7,
            kind: "install".into(),
            plugins: vec!["rate-guard".into()],
            version: "1.2.0".into(),
            group: "default".into(),
            phase: "Progressing".into(),
            waiting_on: vec![WaitingOn {
                node: "kong-c3".into(),
                reason: "AGENT_UNREACHABLE".into(),
                message: "nothing heard from kong-c3".into(),
                ..Default::default()
            }],
            steps: vec![
                step(
                    "stage",
                    0,
                    "Done",
                    &[
                        ("kong-a1", "verified"),
                        ("kong-b2", "verified"),
                        ("kong-c3", "verified"),
                    ],
                ),
                step("enable", 1, "Done", &[("kong-a1", "verified")]),
                step(
                    "enable",
                    2,
                    "Running",
                    &[("kong-b2", "proving"), ("kong-c3", "unreachable")],
                ),
            ],
            ..Default::default()
        }],
        ..StatusView::default()
    };
    StatusView {
        attention: attention::list(&view),
        ..view
    }
}

/// An `apply` that upgraded two plugins and configured key-auth, but stopped before its removal.
pub fn change() -> ChangeView {
    let upgrade = |plugin: &str, from_digest: &str| ReleaseChangeView {
        plugin: plugin.into(),
        operation: format!("op-{plugin}"),
        from_digest: from_digest.into(),
        to_digest: "new".into(),
        ..Default::default()
    };
    let installs = ChangeStepView {
        kind: "install".into(),
        state: "succeeded".into(),
        what: vec![
            "rate-guard 1.1.0 → 1.2.0".into(),
            "stamp 1.0.0 → 2.0.0".into(),
        ],
        plugins: vec!["rate-guard".into(), "stamp".into()],
        releases: vec![
            upgrade("rate-guard", "old"),
            upgrade("stamp", PRUNED_DIGEST),
        ],
        ..Default::default()
    };
    let configs = ChangeStepView {
        kind: "configure".into(),
        state: "succeeded".into(),
        what: vec!["key-auth, service shop: key_names".into()],
        plugins: vec!["key-auth".into()],
        revision: 3,
        ..Default::default()
    };
    ChangeView {
        id: 7,
        group: "default".into(),
        kind: "apply".into(),
        author: "<b>ana</b>".into(),
        reason: "<b>urgent</b>".into(),
        outcome: "partial".into(),
        missing: vec!["remove legacy".into()],
        steps: vec![installs, configs],
        undoable: true,
        ..Default::default()
    }
}
