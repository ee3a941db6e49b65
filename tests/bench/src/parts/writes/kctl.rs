//! The kctl side of the comparison: three members of the shipped executable.
//!
//! kctl has no key-value API, so each client uses a node as its record. A write puts the node on
//! hold, with the value as the reason. A read gets the node's view, which shows that reason.

use std::path::Path;

use kctl_inside_tests::fleet::agents::{Agents, node_name};
use kctl_inside_tests::fleet::members::{Connection, Members};
use kctl_net::tls::Bearer;
use kctl_protocol::proto::v1::auth_service_client::AuthServiceClient;
use kctl_protocol::proto::v1::node_service_client::NodeServiceClient;
use kctl_protocol::proto::v1::{CreateTokenRequest, GetNodeRequest, HoldNodesRequest};

use super::load::{CONNECTIONS, Client, Store, value};

#[derive(Debug)]
pub struct Kctl {
    members: Members,
    /// One for each connection, because members limit the concurrent requests of a token.
    tokens: Vec<Bearer>,
}

impl Kctl {
    /// Starts the members and registers `nodes` nodes. Their agents leave again, because etcd has
    /// no watchers either.
    pub async fn start(dir: &Path, nodes: usize) -> Self {
        let members = Members::start(&dir.join("members"), true);
        let leader = members.leader().await;
        let agents = Agents::start(nodes, &members, &dir.join("lua"));
        agents.wait_until_connected().await;
        agents.stop().await;

        let mut auth = AuthServiceClient::new(members.connect(&leader).await.unwrap());
        let mut tokens = Vec::new();
        for _ in 0..CONNECTIONS {
            let request = CreateTokenRequest {
                role: "operator".into(),
                name: "bench".into(),
                ..Default::default()
            };
            let response = auth.create_token(request).await.unwrap().into_inner();
            tokens.push(Bearer::new(&response.token).unwrap());
        }
        Self { members, tokens }
    }
}

impl Store for Kctl {
    type Client = KctlClient;

    async fn connect_clients(&self, count: usize) -> Vec<KctlClient> {
        let leader = self.members.leader().await;
        let mut connections = Vec::new();
        for token in self.tokens.iter().take(count) {
            connections.push(
                self.members
                    .connect_as(&leader, token.clone())
                    .await
                    .unwrap(),
            );
        }

        (0..count)
            .map(|number| KctlClient {
                api: NodeServiceClient::new(connections[number % connections.len()].clone()),
                node: node_name(number),
                reason: value(),
                is_draining: false,
            })
            .collect()
    }
}

#[derive(Debug)]
pub struct KctlClient {
    api: NodeServiceClient<Connection>,
    node: String,
    reason: String,
    /// Alternates, because a repeated hold would change nothing and add no audit record.
    is_draining: bool,
}

impl Client for KctlClient {
    async fn write(&mut self) {
        self.is_draining = !self.is_draining;
        let request = HoldNodesRequest {
            nodes: vec![self.node.clone()],
            what: if self.is_draining { "drain" } else { "hold" }.into(),
            reason: self.reason.clone(),
            dry_run: false,
        };
        self.api.hold(request).await.unwrap();
    }

    async fn read(&mut self) {
        let node = self
            .api
            .get(GetNodeRequest {
                id: self.node.clone(),
                with_modules: false,
            })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(node.hold.unwrap().reason, self.reason);
    }
}
