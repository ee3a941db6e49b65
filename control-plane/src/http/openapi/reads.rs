//! Lists the `GET` routes of [`crate::http::rest`] for the OpenAPI document. Unlike gRPC methods,
//! they have no protobuf descriptors from which it could be generated.

pub(super) const TAG: &str = "Views";

pub(super) struct QueryParameter {
    pub name: &'static str,
    pub json_type: &'static str,
    pub description: &'static str,
}

pub(super) struct ReadRoute {
    pub path: &'static str,
    pub name: &'static str,
    pub description: &'static str,
    pub query: &'static [QueryParameter],
    /// The name of the protobuf message that the route returns as JSON.
    pub response: &'static str,
}

const GROUP: &[QueryParameter] = &[QueryParameter {
    name: "group",
    json_type: "string",
    description: "Only this group.",
}];

pub(super) const READS: &[ReadRoute] = &[
    ReadRoute {
        path: "/api/v1/status",
        name: "GetStatus",
        description: "Members, nodes, plugins, running operations and what needs attention.",
        query: &[],
        response: "StatusView",
    },
    ReadRoute {
        path: "/api/v1/cluster",
        name: "GetCluster",
        description: "Members and leadership.",
        query: &[],
        response: "ClusterView",
    },
    ReadRoute {
        path: "/api/v1/nodes",
        name: "ListNodes",
        description: "Nodes.",
        query: GROUP,
        response: "ListNodesResponse",
    },
    ReadRoute {
        path: "/api/v1/nodes/{id}",
        name: "GetNode",
        description: "One node.",
        query: &[],
        response: "NodeView",
    },
    ReadRoute {
        path: "/api/v1/plugins",
        name: "ListPlugins",
        description: "Installed plugins.",
        query: GROUP,
        response: "ListPluginsResponse",
    },
    ReadRoute {
        path: "/api/v1/plugins/{name}",
        name: "GetPlugin",
        description: "One plugin. `group` is required if several groups have it.",
        query: GROUP,
        response: "PluginView",
    },
    ReadRoute {
        path: "/api/v1/operations",
        name: "ListOperations",
        description: "Running operations, and the newest ones that ended.",
        query: GROUP,
        response: "ListOperationsResponse",
    },
    ReadRoute {
        path: "/api/v1/operations/{id}",
        name: "GetOperation",
        description: "One operation, running or ended.",
        query: &[],
        response: "OperationView",
    },
    ReadRoute {
        path: "/api/v1/audit",
        name: "GetAudit",
        description: "The audit log, newest last.",
        query: &[
            QueryParameter {
                name: "plugin",
                json_type: "string",
                description: "Only records about this plugin.",
            },
            QueryParameter {
                name: "operation",
                json_type: "string",
                description: "Only records about this operation.",
            },
            QueryParameter {
                name: "since_ms",
                json_type: "integer",
                description: "Only records of at most this age, in milliseconds.",
            },
        ],
        response: "AuditResponse",
    },
];
