//! `kctl auth …`: credentials of people and scripts. Also the tokens with which machines join.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use kctl_net::tls::Authority;
use kctl_shared::certificate::JoinRole;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::proto::v1::{
    CallerView, CreateTokenRequest, EncryptRequest, ListTokensRequest, LoginRequest, LogoutRequest,
    NewToken, RevokeTokenRequest, RotateAuthorityRequest, TokenView,
};
use kctl_shared::time::millis;
use serde_json::json;

use crate::cli::{
    AuthCommand, CaCommand, Global, JoinTokenArgs, LoginArgs, RotateArgs, TokenCommand,
};
use crate::client::{AuthApi, Client};
use crate::command_context::CommandContext;
use crate::confirmation;
use crate::context::{self, Context};
use crate::fail::{CliError, Outcome};
use crate::output::{Table, build_table, format_time};
use crate::query::{get_cluster, who_am_i};
use crate::setup::join_command;

pub async fn run(
    global: &Global,
    ctx: impl FnOnce() -> Outcome<CommandContext>,
    command: AuthCommand,
) -> Outcome {
    match command {
        AuthCommand::Login(args) => login(global, args).await,
        AuthCommand::Logout => logout(global, &ctx()?).await,
        AuthCommand::WhoAmI => {
            let ctx = ctx()?;
            let caller = who_am_i(&ctx.client).await?;
            ctx.printer
                .one(&caller, &caller.name, || format!("{}\n", describe(&caller)))
        }
        AuthCommand::Token(command) => token(&ctx()?, command).await,
    }
}

fn describe(caller: &CallerView) -> String {
    let CallerView {
        name,
        role,
        group,
        expires_at,
        ..
    } = caller;
    let limit = if group.is_empty() {
        String::new()
    } else {
        format!(" of group {group}")
    };
    let until = expires_at
        .map(|at| format!(", until {}", format_time(Some(&at))))
        .unwrap_or_default();
    format!("{name}: {role}{limit}{until}")
}

fn given(token: Option<String>) -> Outcome<String> {
    if let Some(token) = token.or(context::from_environment()?) {
        return Ok(token.trim().to_owned());
    }
    if std::io::stdin().is_terminal() {
        return Ok(confirmation::ask("Token: ")?);
    }
    Ok(std::io::read_to_string(std::io::stdin())?.trim().to_owned())
}

pub async fn login(global: &Global, args: LoginArgs) -> Outcome {
    let name = context::name(global)?;
    let known = context::file()?.contexts.remove(&name);
    let names_cluster = args.url.is_some() || !global.server.is_empty();
    let endpoints = match (args.url, global.server.is_empty()) {
        (Some(url), _) => vec![url],
        (None, false) => global.server.clone(),
        (None, true) => known.map(|known| known.endpoints).unwrap_or_default(),
    };
    if endpoints.is_empty() {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "login needs the URL of a member",
            "kctl auth login https://HOST:7101",
        ));
    }

    let token = given(args.token)?;
    // Tells a mistyped token without asking the control plane.
    let parsed = token.parse()?;
    let name = if names_cluster {
        context::name_for_login(global, &endpoints[0], &parsed)?
    } else {
        name
    };
    let ca = args.ca_file.map(std::fs::read_to_string).transpose()?;
    let mut context = Context {
        endpoints,
        insecure: global.insecure,
        ca,
        token: Some(token),
    };

    let client = Client::new(context.clone())?;
    let new: NewToken = client.unary(AuthApi::login, LoginRequest {}).await?;
    if !new.token.is_empty() {
        context.token = Some(new.token);
        // The given token is used up, so a failure below must not lose this one.
        context::store(&name, &context)?;
    }

    let client = Client::new(context.clone())?;
    let caller = who_am_i(&client).await?;
    if !caller.trusted.is_empty() {
        context.ca = Some(caller.trusted.clone());
    }
    let others = get_cluster(&client)
        .await?
        .members
        .into_iter()
        .map(|member| member.address);
    let others: Vec<String> = others
        .filter(|url| !url.is_empty() && !context.endpoints.contains(url))
        .collect();
    context.endpoints.extend(others);

    let path = context::store(&name, &context)?;
    eprintln!(
        "✔ logged in as {}\n  context {name} in {}",
        describe(&caller),
        path.display()
    );
    Ok(())
}

async fn logout(global: &Global, ctx: &CommandContext) -> Outcome {
    let revoked = ctx.client.unary(AuthApi::logout, LogoutRequest {}).await;
    let name = context::name(global)?;
    context::edit(|document| {
        drop(
            context::table(document, &name)
                .as_table_like_mut()
                .and_then(|table| table.remove("token")),
        );
    })?;
    revoked?;
    eprintln!("✔ logged out of context {name}");
    Ok(())
}

pub async fn create(client: &Client, request: CreateTokenRequest) -> Result<NewToken, Fault> {
    // A retry after a lost answer leaves a token over. Its secret is lost with the answer, and it expires.
    client.unary(AuthApi::create_token, request).await
}

async fn token(ctx: &CommandContext, command: TokenCommand) -> Outcome {
    match command {
        TokenCommand::Create(args) => {
            let request = CreateTokenRequest {
                role: args.role,
                group: args.group,
                ttl_ms: millis(args.life.ttl),
                uses: 0,
                name: args.name,
                reason: args.life.reason.text,
            };
            let new = create(&ctx.client, request).await?;
            ctx.printer.one(&new, &format!("token/{}", new.id), || {
                format!("{}\n", new.token)
            })
        }
        TokenCommand::List => {
            let tokens = ctx
                .client
                .unary(AuthApi::list_tokens, ListTokensRequest {})
                .await?
                .tokens;
            ctx.printer.many(
                &tokens,
                |token| format!("token/{}", token.id),
                |_| table(&tokens),
            )
        }
        TokenCommand::Revoke { id, reason } => {
            let request = RevokeTokenRequest {
                id: id.strip_prefix("token/").unwrap_or(&id).to_owned(),
                reason: reason.text,
            };
            let token = ctx.client.unary(AuthApi::revoke_token, request).await?;
            ctx.printer.one(&token, &format!("token/{}", token.id), || {
                format!("✔ revoked {}\n", token.id)
            })
        }
    }
}

fn table(tokens: &[TokenView]) -> Table {
    let row = |t: &TokenView| {
        let used = match t.uses {
            0 => "-".into(),
            kctl_shared::certificate::UNLIMITED_USES => t.used.to_string(),
            uses => format!("{} of {uses}", t.used),
        };
        let group = if t.group.is_empty() {
            "all".into()
        } else {
            t.group.clone()
        };
        vec![
            t.id.clone(),
            t.name.clone(),
            t.role.clone(),
            group,
            t.state.clone(),
            used,
            format_time(t.expires_at.as_ref()),
        ]
    };
    build_table(
        &["ID", "NAME", "ROLE", "GROUP", "STATE", "USED", "EXPIRES"],
        tokens.iter().map(row),
    )
}

/// Prints the command that lets machines join.
pub async fn join_token(ctx: &CommandContext, role: JoinRole, args: JoinTokenArgs) -> Outcome {
    let request = CreateTokenRequest {
        role: role.into(),
        group: args.group.clone(),
        ttl_ms: millis(args.life.ttl),
        uses: args.uses,
        name: String::new(),
        reason: args.life.reason.text,
    };
    let new = create(&ctx.client, request).await?;
    ctx.printer.one(&new, &format!("token/{}", new.id), || {
        join_command(role, &args.group, &new.token) + "\n"
    })
}

pub async fn ca(ctx: &CommandContext, command: CaCommand) -> Outcome {
    let RotateArgs {
        retire,
        ca_file,
        ca_key_file,
        force,
        reason,
    } = match command {
        CaCommand::Show => return ctx.printer.text(&who_am_i(&ctx.client).await?.trusted),
        CaCommand::Rotate(args) => args,
    };
    let text = |file: Option<PathBuf>| {
        file.map(std::fs::read_to_string)
            .transpose()
            .map(Option::unwrap_or_default)
    };
    let certificate = text(ca_file.clone())?;
    let key = text(ca_key_file)?;
    if ca_file.is_some() {
        Authority::given(&certificate, key.clone())?;
        ctx.client.require_level(Level::THREE, "--ca-file").await?;
    }

    let request = RotateAuthorityRequest {
        retire,
        force,
        reason: reason.text,
        certificate,
        key,
    };
    let authorities = ctx.client.unary(AuthApi::rotate_authority, request).await?;
    ctx.printer.one(&authorities, "ca", || {
        if retire {
            "✔ only certificates of the newest authority are accepted\n".into()
        } else {
            "✔ there is a new authority; members and agents get new certificates now\n  \
             once all nodes were connected: kctl cluster ca rotate --retire\n"
                .into()
        }
    })
}

/// Turns on encryption: the first call creates the authority, later ones wait until all machines use it.
pub async fn encrypt(
    global: &Global,
    ctx: &CommandContext,
    reason: String,
    force: bool,
    timeout: std::time::Duration,
) -> Outcome {
    let name = context::name(global)?;
    let deadline = tokio::time::Instant::now() + timeout;
    let mut told = Vec::new();

    loop {
        let request = EncryptRequest {
            reason: reason.clone(),
            force,
        };
        let answer = ctx.client.unary(AuthApi::encrypt, request).await?;

        if !answer.token.is_empty() {
            let encrypted = |url: &String| url.replacen("http://", "https://", 1);
            let context = Context {
                endpoints: ctx.client.context.endpoints.iter().map(encrypted).collect(),
                ca: Some(answer.trusted.clone()),
                token: Some(answer.token.clone()),
                insecure: false,
            };
            let path = context::store(&name, &context)?;
            eprintln!(
                "✔ you are the first administrator: context {name} in {}",
                path.display()
            );
        }

        if answer.token.is_empty() && answer.plain.is_empty() {
            let done = json!({ "encrypted": true });
            return ctx.printer.one(&done, "cluster", || {
                "✔ all connections are encrypted and need credentials\n".into()
            });
        }

        if answer.plain != told && !answer.plain.is_empty() {
            eprintln!("… not encrypted yet: {}", answer.plain.join(", "));
            told.clone_from(&answer.plain);
        }
        if tokio::time::Instant::now() > deadline {
            eprintln!(
                "plain connections are still accepted; to continue: kctl cluster encrypt [--force]"
            );
            return Err(CliError::Unfinished);
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}
