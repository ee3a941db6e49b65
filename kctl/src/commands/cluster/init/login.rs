//! Logs the caller in at the first member, and creates the lines for the other machines.

use std::fs::{self, File};
use std::path::Path;

use kctl_control_plane::state::access::Role;
use kctl_net::tls::{Material, Token};
use kctl_shared::certificate::JoinRole;
use kctl_shared::codes::{Code, Topic};
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::CreateTokenRequest;
use serde::Serialize;

use crate::cli::{Global, LoginArgs};
use crate::client::Client;
use crate::commands::auth;
use crate::context::{self, Context};
use crate::fail::{CliError, Outcome};
use crate::query;
use crate::setup::join_command;
use crate::setup::service::POLL;

const HOUR_MS: u64 = 3_600_000;
/// Enough for a cluster of five.
const MEMBERS: u32 = 4;
const NODES: u32 = 100;

/// A client with the token of a stored context that administers the member at `url`, which has `own` certificates.
pub async fn administrator(url: &str, own: &Material) -> Outcome<Option<Client>> {
    let stored = context::file()?.contexts.into_values();
    for known in
        stored.filter(|known| known.token.is_some() && known.endpoints.iter().any(|e| e == url))
    {
        let client = Client::new(Context {
            endpoints: vec![url.into()],
            ca: Some(own.trusted.clone()),
            ..known
        })?;
        if query::who_am_i(&client)
            .await
            .is_ok_and(|caller| caller.role == Role::Admin && caller.group.is_empty())
        {
            return Ok(Some(client));
        }
    }
    Ok(None)
}

/// Logs in with the token that the leader writes into its data directory for one login.
pub async fn log_in(global: &Global, url: &str, data_dir: &Path) -> Outcome {
    let path = data_dir.join("admin-token");
    loop {
        // An empty file asks the leader for a new token.
        let _exists = File::create_new(&path);
        if let Ok(token) = fs::read_to_string(&path)
            .unwrap_or_default()
            .parse::<Token>()
        {
            let args = LoginArgs {
                url: Some(url.into()),
                token: Some(token.to_string()),
                ca_file: None,
            };
            match auth::login(global, args).await {
                // The leader writes the file before it commits the token, and deletes a used one only later.
                Err(CliError::Fault(fault)) if fault.code.is_about(Topic::Token) => {}
                done => return done,
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

pub fn not_logged_in(url: &str) -> Fault {
    Fault::new(
        Code::CREDENTIALS_REQUIRED,
        "the member works, but you are not logged in and it does not lead",
    )
    .hint(format!(
        "with an administrator's token: kctl auth login {url}"
    ))
}

/// The commands for the other machines.
#[derive(Debug, Serialize)]
pub struct Invitations {
    member_command: String,
    node_command: String,
}

impl Invitations {
    pub async fn create(client: &Client) -> Result<Self, Fault> {
        let command = async |role: JoinRole, uses| {
            let request = CreateTokenRequest {
                role: role.into(),
                ttl_ms: HOUR_MS,
                uses,
                ..CreateTokenRequest::default()
            };
            auth::create(client, request)
                .await
                .map(|new| join_command(role, "", &new.token))
        };
        Ok(Self {
            member_command: command(JoinRole::Member, MEMBERS).await?,
            node_command: command(JoinRole::Node, NODES).await?,
        })
    }

    pub fn text(&self) -> String {
        format!(
            "\nOn each further member, as root (up to {MEMBERS}; three members survive the loss of one):\n  {}\n\n\
             On each Kong node, as root (up to {NODES}):\n  {}\n\n\
             Both lines are secret and work for one hour. For new ones: kctl cluster token create, kctl node token create\n",
            self.member_command, self.node_command
        )
    }
}
