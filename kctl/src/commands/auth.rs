//! `kctl auth …`: logs people and scripts in and out, and manages their tokens.
//!
//! A login stores a [`ClusterContext`]: the URLs of a cluster's members, its certificate
//! authorities, and the user's token.

pub mod token;

use kctl_client::client::AuthApi;
use kctl_client::context::{self, ClusterContext};
use kctl_client::context_choice::{choose_name, choose_name_for_login, token_from_environment};
use kctl_client::file::read_pem;
use kctl_client::global_flags::Global;
use kctl_client::output::format_time;
use kctl_client::query::{get_cluster, who_am_i};
use kctl_client::{CliError, Client, CommandContext, CommandOutcome, confirmation, plain_note};
use kctl_net::file;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{CallerView, LoginRequest, LogoutRequest, NewToken};

use crate::cli::{AuthCommand, LoginArgs};

/// `ctx` is lazy, because a login has to work before any context exists.
pub(crate) async fn run(
    global: &Global,
    ctx: impl FnOnce() -> CommandOutcome<CommandContext>,
    command: AuthCommand,
) -> CommandOutcome {
    match command {
        AuthCommand::Login(args) => login(global, args).await,
        AuthCommand::Logout => logout(global, &ctx()?).await,
        AuthCommand::WhoAmI => {
            let ctx = ctx()?;
            let caller = who_am_i(&ctx.client).await?;
            ctx.printer
                .print_value(&caller, &caller.name, || format!("{}\n", describe(&caller)))
        }
        AuthCommand::Token(command) => token::run(&ctx()?, command).await,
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
    let scope = if group.is_empty() {
        String::new()
    } else {
        format!(" of group {group}")
    };
    let until = expires_at
        .map(|at| format!(", until {}", format_time(Some(&at))))
        .unwrap_or_default();
    format!("{name}: {role}{scope}{until}")
}

/// Takes the token from the command line, the environment, a prompt or standard input.
fn read_token(token: Option<String>) -> CommandOutcome<String> {
    if let Some(token) = token {
        return Ok(token.trim().to_owned());
    }
    if let Some(token) = token_from_environment()? {
        return Ok(token);
    }
    if confirmation::has_terminal() {
        return Ok(confirmation::ask("Token: ")?);
    }
    let bytes = file::read_stream(std::io::stdin(), file::MAX_SETTINGS_BYTES);
    let text = bytes.and_then(file::decode).map_err(|error| {
        Fault::new(Code::IO, format!("standard input: {error}")).hint("pass only the token")
    })?;
    Ok(text.trim().to_owned())
}

/// Logs in, and stores the token, the cluster's authorities and its members as a context.
pub(crate) async fn login(global: &Global, args: LoginArgs) -> CommandOutcome {
    let current_name = choose_name(global)?;
    let contexts = context::load_file()?.contexts;
    let stored_context = contexts.get(&current_name).cloned();
    let has_explicit_url = args.url.is_some() || !global.server.is_empty();
    let endpoints = match args.url {
        Some(url) => vec![url],
        None if !global.server.is_empty() => global.server.clone(),
        None => stored_context.unwrap_or_default().endpoints,
    };
    if endpoints.is_empty() {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "login needs the URL of a member",
            "kctl auth login https://HOST:7101",
        ));
    }

    let token = read_token(args.token)?;
    // Parsing detects a mistyped token without a request.
    let parsed_token = token.parse()?;
    // An explicit URL may belong to another cluster. The login then needs a context of its own, or
    // it would overwrite the token of the current one.
    let name = if has_explicit_url {
        choose_name_for_login(global, &endpoints[0], &parsed_token)?
    } else {
        current_name
    };
    let ca = match args.ca_file {
        Some(path) => Some(read_pem(&path)?),
        // Keep the authority of an earlier login to the same cluster, because the token may name
        // none.
        None => contexts
            .get(&name)
            .filter(|stored| stored.is_cluster_of(&endpoints[0], &parsed_token))
            .and_then(|stored| stored.ca.clone()),
    };
    let mut context = ClusterContext {
        endpoints,
        insecure: global.insecure,
        ca,
        token: Some(token),
    };

    exchange_one_time_token(&name, &mut context).await?;
    let caller = complete_context(&mut context).await?;

    let path = context::store(&name, &context)?;
    plain_note!(
        "✔ logged in as {}\n  context {name} in {}",
        describe(&caller),
        path.display()
    );
    Ok(())
}

/// If the context has a one-time token, replaces it with a lasting one and stores the context.
async fn exchange_one_time_token(name: &str, context: &mut ClusterContext) -> CommandOutcome {
    let client = Client::new(context.clone())?;
    let new_token: NewToken = client.unary(AuthApi::login, LoginRequest {}).await?;
    // The answer is empty if the token was a lasting one already.
    if !new_token.token.is_empty() {
        context.token = Some(new_token.token);
        // The given token is used up, so a failure below must not lose this one.
        context::store(name, context)?;
    }
    Ok(())
}

/// Adds the cluster's authorities and its other members to the context. Returns who is logged in.
async fn complete_context(context: &mut ClusterContext) -> CommandOutcome<CallerView> {
    let client = Client::new(context.clone())?;
    let caller = who_am_i(&client).await?;
    // `trusted` has the authorities as PEM. A cluster without TLS has none.
    if !caller.trusted.is_empty() {
        context.ca = Some(caller.trusted.clone());
    }
    let other_members = get_cluster(&client)
        .await?
        .members
        .into_iter()
        .map(|member| member.address);
    let other_members: Vec<String> = other_members
        .filter(|url| !url.is_empty() && !context.endpoints.contains(url))
        .collect();
    context.endpoints.extend(other_members);
    Ok(caller)
}

async fn logout(global: &Global, ctx: &CommandContext) -> CommandOutcome {
    // The token is deleted from the file even if the control plane cannot revoke it.
    let revocation = ctx.client.unary(AuthApi::logout, LogoutRequest {}).await;
    let name = choose_name(global)?;
    context::edit(|document| {
        if let Some(table) = context::context_table(document, &name).as_table_like_mut() {
            table.remove("token");
        }
    })?;
    revocation?;
    plain_note!("✔ logged out of context {name}");
    Ok(())
}
