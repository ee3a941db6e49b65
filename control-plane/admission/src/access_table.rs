//! The access rule of each gRPC method and HTTP route. A request without a rule is denied.
//!
//! A gRPC method without a row does not compile.

use kctl_protocol::proto;
use kctl_state::state::access::Role;

/// Who may make a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessRule {
    /// `package.Service/Method`, or HTTP method and route.
    pub endpoint: &'static str,
    /// Needs no credentials.
    pub open: bool,
    /// People and scripts with this role or a higher one.
    pub role: Option<Role>,
    /// Agents, for their own node.
    pub nodes: bool,
    /// Other members.
    pub members: bool,
    /// The dashboard's cookie counts in place of a token: for the page, its buttons and the data
    /// that it links to.
    pub browsers: bool,
    /// A follower answers this gRPC method itself instead of forwarding it.
    pub local: bool,
}

const NOBODY: AccessRule = AccessRule {
    endpoint: "",
    open: false,
    role: None,
    nodes: false,
    members: false,
    browsers: false,
    local: false,
};

const fn open(endpoint: &'static str) -> AccessRule {
    AccessRule {
        endpoint,
        open: true,
        ..NOBODY
    }
}

const fn viewer(endpoint: &'static str) -> AccessRule {
    AccessRule {
        endpoint,
        role: Some(Role::Viewer),
        ..NOBODY
    }
}

const fn operator(endpoint: &'static str) -> AccessRule {
    AccessRule {
        endpoint,
        role: Some(Role::Operator),
        ..NOBODY
    }
}

const fn admin(endpoint: &'static str) -> AccessRule {
    AccessRule {
        endpoint,
        role: Some(Role::Admin),
        ..NOBODY
    }
}

const fn nodes(endpoint: &'static str) -> AccessRule {
    AccessRule {
        endpoint,
        nodes: true,
        ..NOBODY
    }
}

/// A call between members is meant for the member that gets it, so it is never forwarded.
const fn members(endpoint: &'static str) -> AccessRule {
    AccessRule {
        endpoint,
        members: true,
        local: true,
        ..NOBODY
    }
}

impl AccessRule {
    const fn and_nodes(self) -> Self {
        Self {
            nodes: true,
            ..self
        }
    }

    const fn and_members(self) -> Self {
        Self {
            members: true,
            ..self
        }
    }

    const fn and_browsers(self) -> Self {
        Self {
            browsers: true,
            ..self
        }
    }

    const fn local(self) -> Self {
        Self {
            local: true,
            ..self
        }
    }
}

pub const TABLE: &[AccessRule] = &[
    operator("kctl.v1.PluginService/Install"),
    operator("kctl.v1.PluginService/Remove"),
    operator("kctl.v1.PluginService/InstallBatch"),
    operator("kctl.v1.PluginService/RemoveBatch"),
    viewer("kctl.v1.PluginService/List"),
    viewer("kctl.v1.PluginService/Get"),
    viewer("kctl.v1.PluginService/PreviewRemove"),
    viewer("kctl.v1.PluginService/Releases"),
    operator("kctl.v1.PluginService/Pin"),
    operator("kctl.v1.PluginService/Prune"),
    viewer("kctl.v1.OperationService/Get"),
    viewer("kctl.v1.OperationService/List"),
    viewer("kctl.v1.OperationService/Watch"),
    operator("kctl.v1.OperationService/Pause"),
    operator("kctl.v1.OperationService/Resume"),
    operator("kctl.v1.OperationService/Promote"),
    operator("kctl.v1.OperationService/Retry"),
    operator("kctl.v1.OperationService/Excuse"),
    operator("kctl.v1.OperationService/Abort"),
    viewer("kctl.v1.NodeService/List"),
    // An agent gets only its own node, with which `kctl node init` sees that it is live.
    viewer("kctl.v1.NodeService/Get").and_nodes(),
    operator("kctl.v1.NodeService/Collect"),
    operator("kctl.v1.NodeService/Approve"),
    operator("kctl.v1.NodeService/Hold"),
    operator("kctl.v1.NodeService/Reconcile"),
    operator("kctl.v1.NodeService/Decommission"),
    viewer("kctl.v1.GroupService/List"),
    // The handler requires an administrator for a change of who may sign plugins.
    operator("kctl.v1.GroupService/Set"),
    viewer("kctl.v1.ClusterService/Cluster")
        .and_members()
        .local(),
    viewer("kctl.v1.ClusterService/Status").and_members(),
    viewer("kctl.v1.ClusterService/WatchStatus").and_members(),
    open("kctl.v1.ClusterService/Version").local(),
    open("kctl.v1.ClusterService/Identify").local(),
    admin("kctl.v1.ClusterService/Join").and_members(),
    admin("kctl.v1.ClusterService/RemoveMember"),
    admin("kctl.v1.ClusterService/TransferLeader"),
    viewer("kctl.v1.ClusterService/Audit"),
    admin("kctl.v1.ClusterService/Backup"),
    // Agents upload plugins that were installed without kctl.
    operator("kctl.v1.ArtifactService/Upload").and_nodes(),
    operator("kctl.v1.ArtifactService/Import"),
    viewer("kctl.v1.ArtifactService/Download").and_nodes(),
    viewer("kctl.v1.ConfigService/Compare"),
    viewer("kctl.v1.ConfigService/Forecast"),
    // It runs the caller's values and releases on a node.
    operator("kctl.v1.ConfigService/Rehearse"),
    operator("kctl.v1.ConfigService/Apply"),
    // The handler shows secret values only to operators.
    viewer("kctl.v1.ConfigService/List"),
    viewer("kctl.v1.ConfigService/History"),
    viewer("kctl.v1.ChangeService/List"),
    viewer("kctl.v1.ChangeService/Get"),
    operator("kctl.v1.ChangeService/Start"),
    operator("kctl.v1.ChangeService/Undo"),
    viewer("kctl.v1.AuthService/Login"),
    viewer("kctl.v1.AuthService/Logout"),
    viewer("kctl.v1.AuthService/WhoAmI")
        .and_nodes()
        .and_members()
        .local(),
    admin("kctl.v1.AuthService/CreateToken"),
    admin("kctl.v1.AuthService/ListTokens"),
    admin("kctl.v1.AuthService/RevokeToken"),
    // The handler checks the join token.
    open("kctl.v1.AuthService/Certify"),
    nodes("kctl.v1.AuthService/Renew"),
    admin("kctl.v1.AuthService/RotateAuthority"),
    admin("kctl.v1.AuthService/Encrypt"),
    nodes("kctl.agent.v1.AgentService/Session"),
    nodes("kctl.agent.v1.AgentService/SaveEntities"),
    nodes("kctl.agent.v1.AgentService/FetchEntities"),
    nodes("kctl.agent.v1.AgentService/FetchConfigs"),
    nodes("kctl.agent.v1.AgentService/AnswerConfigs"),
    nodes("kctl.agent.v1.AgentService/Goodbye"),
    // The handlers of these three check the node's certificate or join token.
    open("kctl.agent.v1.AgentService/BootSpec").local(),
    open("kctl.agent.v1.AgentService/BootArtifact").local(),
    open("kctl.agent.v1.AgentService/ReportFailedStart").local(),
    members("kctl.raft.v1.RaftService/Call"),
    members("kctl.raft.v1.RaftService/Append"),
    members("kctl.raft.v1.RaftService/Snapshot"),
    members("kctl.raft.v1.PeerService/StoreArtifact"),
    members("kctl.raft.v1.PeerService/FetchArtifact"),
    members("kctl.raft.v1.PeerService/HasArtifact"),
    members("kctl.raft.v1.PeerService/Holdings"),
    members("kctl.raft.v1.PeerService/FindUnneeded"),
    members("kctl.raft.v1.PeerService/Sweep"),
    open("grpc.health.v1.Health/Check").local(),
    open("grpc.health.v1.Health/Watch").local(),
    open("grpc.health.v1.Health/List").local(),
    viewer("grpc.reflection.v1.ServerReflection/ServerReflectionInfo").local(),
    viewer("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo").local(),
    viewer("GET /").and_browsers(),
    viewer("GET /problems").and_browsers(),
    // The handlers show a token of one group only that group's changes.
    viewer("GET /history").and_browsers(),
    viewer("GET /history/{id}").and_browsers(),
    viewer("GET /nodes").and_browsers(),
    viewer("GET /nodes/{id}").and_browsers(),
    viewer("GET /plugins").and_browsers(),
    viewer("GET /plugins/{name}").and_browsers(),
    viewer("GET /plugins/{name}/diff").and_browsers(),
    viewer("GET /groups").and_browsers(),
    viewer("GET /audit").and_browsers(),
    viewer("GET /codes/{name}").and_browsers(),
    viewer("GET /members").and_browsers(),
    viewer("GET /events").and_browsers(),
    viewer("GET /metrics").and_browsers(),
    viewer("GET /artifacts/{digest}").and_nodes(),
    viewer("GET /api/v1/status").and_browsers(),
    viewer("GET /api/v1/cluster"),
    viewer("GET /api/v1/nodes"),
    viewer("GET /api/v1/nodes/{id}"),
    viewer("GET /api/v1/plugins"),
    viewer("GET /api/v1/plugins/{name}"),
    viewer("GET /api/v1/operations").and_browsers(),
    viewer("GET /api/v1/operations/{id}"),
    viewer("GET /api/v1/audit"),
    viewer("GET /api/v1/openapi.json"),
    open("GET /healthz"),
    open("GET /readyz"),
    open("GET /assets/{name}"),
    open("GET /login"),
    open("POST /login"),
    open("POST /logout"),
    // The dashboard's buttons: a preview, then the change. The caller must also satisfy the rule
    // of the gRPC method behind the button.
    operator("GET /history/{id}/{verb}").and_browsers(),
    operator("POST /history/{id}/{verb}").and_browsers(),
    operator("GET /nodes/{id}/{verb}").and_browsers(),
    operator("POST /nodes/{id}/{verb}").and_browsers(),
    operator("GET /plugins/{name}/{verb}").and_browsers(),
    operator("POST /plugins/{name}/{verb}").and_browsers(),
    operator("GET /groups/{name}/{verb}").and_browsers(),
    operator("POST /groups/{name}/{verb}").and_browsers(),
];

/// The row of a method or route.
pub fn find(endpoint: &str) -> Option<&'static AccessRule> {
    TABLE.iter().find(|row| row.endpoint == endpoint)
}

// A new method without a row does not compile.
const _: () = {
    let mut method = 0;
    while method < proto::METHODS.len() {
        assert!(
            is_listed(proto::METHODS[method]),
            "a gRPC method has no row in the table"
        );
        method += 1;
    }
};

const fn is_listed(method: &str) -> bool {
    let mut row = 0;
    while row < TABLE.len() {
        if is_same(TABLE[row].endpoint.as_bytes(), method.as_bytes()) {
            return true;
        }
        row += 1;
    }
    false
}

/// Compares by hand, because `==` on slices is not `const`.
const fn is_same(one: &[u8], other: &[u8]) -> bool {
    let mut at = one.len();
    if at != other.len() {
        return false;
    }
    // From the end: the names differ there.
    while at > 0 {
        at -= 1;
        if one[at] != other[at] {
            return false;
        }
    }
    true
}
