//! Describes the `GET` routes of [`crate::http::rest`], which have no descriptors.

pub(super) const TAG: &str = "Views";

/// (name, JSON type, description)
type QueryParameter = (&'static str, &'static str, &'static str);

pub(super) struct Read {
    pub path: &'static str,
    pub name: &'static str,
    pub text: &'static str,
    pub query: &'static [QueryParameter],
    /// The name of a message.
    pub answer: &'static str,
}

const GROUP: &[QueryParameter] = &[("group", "string", "Only this group.")];

pub(super) const READS: &[Read] = &[
    Read {
        path: "/api/v1/status",
        name: "GetStatus",
        text: "Members, nodes, plugins, running operations and what needs attention.",
        query: &[],
        answer: "StatusView",
    },
    Read {
        path: "/api/v1/cluster",
        name: "GetCluster",
        text: "Members and leadership.",
        query: &[],
        answer: "ClusterView",
    },
    Read {
        path: "/api/v1/nodes",
        name: "ListNodes",
        text: "Nodes.",
        query: GROUP,
        answer: "ListNodesResponse",
    },
    Read {
        path: "/api/v1/nodes/{id}",
        name: "GetNode",
        text: "One node.",
        query: &[],
        answer: "NodeView",
    },
    Read {
        path: "/api/v1/plugins",
        name: "ListPlugins",
        text: "Installed plugins.",
        query: GROUP,
        answer: "ListPluginsResponse",
    },
    Read {
        path: "/api/v1/plugins/{name}",
        name: "GetPlugin",
        text: "One plugin. `group` is required if several groups have it.",
        query: GROUP,
        answer: "PluginView",
    },
    Read {
        path: "/api/v1/plugins/{name}/history",
        name: "GetPluginHistory",
        text: "The revisions of a plugin, oldest first.",
        query: GROUP,
        answer: "HistoryResponse",
    },
    Read {
        path: "/api/v1/operations",
        name: "ListOperations",
        text: "Running operations, and the newest ones that ended.",
        query: GROUP,
        answer: "ListOperationsResponse",
    },
    Read {
        path: "/api/v1/operations/{id}",
        name: "GetOperation",
        text: "One operation, running or ended.",
        query: &[],
        answer: "OperationView",
    },
    Read {
        path: "/api/v1/audit",
        name: "GetAudit",
        text: "The audit log, newest last.",
        query: &[
            ("plugin", "string", "Only records about this plugin."),
            ("operation", "string", "Only records about this operation."),
            (
                "since_ms",
                "integer",
                "Only records of at most this age, in milliseconds.",
            ),
        ],
        answer: "AuditResponse",
    },
];
