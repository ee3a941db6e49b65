//! `kctl auth token create | list | revoke`, and the creation of join tokens for machines.

use kctl_client::client::AuthApi;
use kctl_client::output::{Table, build_table, format_time};
use kctl_client::{Client, CommandContext, CommandOutcome};
use kctl_protocol::certificate::JoinRole;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    CreateTokenRequest, ListTokensRequest, NewToken, RevokeTokenRequest, TokenView,
};
use kctl_protocol::time::millis;
use kctl_setup::join_command;

use crate::cli::{JoinTokenArgs, TokenCommand};

/// `uses` limits how many machines may join with a token. Other tokens have this value.
const NOT_FOR_JOINING: u32 = 0;

pub(crate) async fn run(ctx: &CommandContext, command: TokenCommand) -> CommandOutcome {
    match command {
        TokenCommand::Create(args) => {
            let request = CreateTokenRequest {
                role: args.role,
                group: args.group,
                ttl_ms: millis(args.creation.ttl),
                uses: NOT_FOR_JOINING,
                name: args.name,
                reason: args.creation.reason.text,
            };
            let new_token = create(&ctx.client, request).await?;
            ctx.printer
                .print_value(&new_token, &format!("token/{}", new_token.id), || {
                    format!("{}\n", new_token.token)
                })
        }
        TokenCommand::List => {
            let tokens = ctx
                .client
                .unary(AuthApi::list_tokens, ListTokensRequest {})
                .await?
                .tokens;
            ctx.printer.print_list(
                &tokens,
                |token| format!("token/{}", token.id),
                |_| table(&tokens),
            )
        }
        TokenCommand::Revoke { id, reason } => {
            let request = RevokeTokenRequest {
                id: id.trim_prefix("token/").to_owned(),
                reason: reason.text,
            };
            let token = ctx.client.unary(AuthApi::revoke_token, request).await?;
            ctx.printer
                .print_value(&token, &format!("token/{}", token.id), || {
                    format!("✔ revoked {}\n", token.id)
                })
        }
    }
}

pub(crate) async fn create(
    client: &Client,
    request: CreateTokenRequest,
) -> Result<NewToken, Fault> {
    // A retry after a lost response creates a second token. That is harmless: the secret of the
    // first was lost with the response, and the token expires.
    client.unary(AuthApi::create_token, request).await
}

fn table(tokens: &[TokenView]) -> Table {
    let row = |token: &TokenView| {
        let used = match token.uses {
            NOT_FOR_JOINING => "-".into(),
            kctl_protocol::certificate::UNLIMITED_USES => token.used.to_string(),
            uses => format!("{} of {uses}", token.used),
        };
        let group = if token.group.is_empty() {
            "all".into()
        } else {
            token.group.clone()
        };
        vec![
            token.id.clone(),
            token.name.clone(),
            token.role.clone(),
            group,
            token.state.clone(),
            used,
            format_time(token.expires_at.as_ref()),
        ]
    };
    build_table(
        &["ID", "NAME", "ROLE", "GROUP", "STATE", "USED", "EXPIRES"],
        tokens.iter().map(row),
    )
}

/// `kctl node token create` and `kctl cluster token create`: creates a join token, and prints the
/// command with which a machine uses it.
pub(crate) async fn create_join_token(
    ctx: &CommandContext,
    role: JoinRole,
    args: JoinTokenArgs,
) -> CommandOutcome {
    let request = CreateTokenRequest {
        role: role.into(),
        group: args.group.clone(),
        ttl_ms: millis(args.creation.ttl),
        uses: args.uses,
        name: String::new(),
        reason: args.creation.reason.text,
    };
    let new_token = create(&ctx.client, request).await?;
    ctx.printer
        .print_value(&new_token, &format!("token/{}", new_token.id), || {
            join_command(role, &args.group, &new_token.token) + "\n"
        })
}
