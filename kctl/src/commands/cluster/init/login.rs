//! The last steps on a cluster's first member: logs the user in as administrator, and creates the
//! commands with which other machines join.

use std::fs::{self, File};
use std::path::Path;

use kctl_client::context::{self, ClusterContext};
use kctl_client::global_flags::Global;
use kctl_client::{CliError, Client, CommandOutcome, query};
use kctl_net::tls::{Material, Token};
use kctl_protocol::certificate::JoinRole;
use kctl_protocol::codes::{Code, Topic};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::CreateTokenRequest;
use kctl_setup::join_command;
use kctl_setup::service::POLL_INTERVAL;
use kctl_state::state::access::Role;
use serde::Serialize;

use crate::cli::LoginArgs;
use crate::commands::auth::{self, token};

const JOIN_TOKEN_TTL_MS: u64 = 3_600_000;
/// Enough for a cluster of five.
const MEMBER_TOKEN_USES: u32 = 4;
const NODE_TOKEN_USES: u32 = 100;

/// Looks for a stored context whose token has administrator's rights at `url`, and returns its
/// client. `certificates` are those of the member there.
pub(crate) async fn find_admin_client(
    url: &str,
    certificates: &Material,
) -> CommandOutcome<Option<Client>> {
    let stored_contexts = context::load_file()?.contexts.into_values();
    for stored_context in stored_contexts {
        let has_url = stored_context
            .endpoints
            .iter()
            .any(|endpoint| endpoint == url);
        if !has_url || stored_context.token.is_none() {
            continue;
        }
        let client = Client::new(ClusterContext {
            endpoints: vec![url.into()],
            ca: Some(certificates.trusted.clone()),
            ..stored_context
        })?;
        // An empty group means that the token is valid for the whole cluster.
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
pub(crate) async fn log_in(global: &Global, url: &str, data_dir: &Path) -> CommandOutcome {
    let path = data_dir.join("admin-token");
    loop {
        // If the file is missing, create an empty one. The leader answers by writing a token there.
        let _fails_if_it_exists = File::create_new(&path);
        let text = fs::read_to_string(&path).unwrap_or_default();
        if let Ok(token) = text.parse::<Token>() {
            let args = LoginArgs {
                url: Some(url.into()),
                token: Some(token.to_string()),
                ca_file: None,
            };
            match auth::login(global, args).await {
                // Retry: the file may have a token that is not committed yet, or a used one that
                // the leader has yet to delete.
                Err(CliError::Fault(fault)) if fault.code.is_about(Topic::Token) => {}
                outcome => return outcome,
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub fn not_logged_in_error(url: &str) -> Fault {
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
        let create_join_command = async |role: JoinRole, uses| {
            let request = CreateTokenRequest {
                role: role.into(),
                ttl_ms: JOIN_TOKEN_TTL_MS,
                uses,
                ..CreateTokenRequest::default()
            };
            let no_group = "";
            token::create(client, request)
                .await
                .map(|new| join_command(role, no_group, &new.token))
        };
        Ok(Self {
            member_command: create_join_command(JoinRole::Member, MEMBER_TOKEN_USES).await?,
            node_command: create_join_command(JoinRole::Node, NODE_TOKEN_USES).await?,
        })
    }

    pub fn render(&self) -> String {
        format!(
            "\nOn each further member, as root (up to {MEMBER_TOKEN_USES}; \
             three members survive the loss of one):\n  {}\n\n\
             On each Kong node, as root (up to {NODE_TOKEN_USES}):\n  {}\n\n\
             Both lines are secret and work for one hour. \
             For new ones: kctl cluster token create, kctl node token create\n",
            self.member_command, self.node_command
        )
    }
}
