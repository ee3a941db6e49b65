//! `kctl cluster ca show | rotate`: prints or replaces the cluster's certificate authority.

use std::path::PathBuf;

use kctl_client::client::AuthApi;
use kctl_client::query::who_am_i;
use kctl_client::{CommandContext, CommandOutcome, file};
use kctl_net::tls::Authority;
use kctl_protocol::proto::v1::RotateAuthorityRequest;

use crate::cli::{CaCommand, RotateArgs};

pub(crate) async fn run(ctx: &CommandContext, command: CaCommand) -> CommandOutcome {
    match command {
        CaCommand::Show => ctx
            .printer
            .print_text(&who_am_i(&ctx.client).await?.trusted),
        CaCommand::Rotate(args) => rotate(ctx, args).await,
    }
}

/// Creates a new authority, or installs the user's own from `--ca-file`. With `--retire`, it
/// instead stops accepting the certificates of former authorities.
async fn rotate(ctx: &CommandContext, args: RotateArgs) -> CommandOutcome {
    let RotateArgs {
        retire,
        ca_file,
        ca_key_file,
        force,
        reason,
    } = args;
    let read_or_empty = |file: Option<PathBuf>| {
        file.map(|path| file::read_pem(&path))
            .transpose()
            .map(Option::unwrap_or_default)
    };
    let certificate = read_or_empty(ca_file.clone())?;
    let key = read_or_empty(ca_key_file)?;
    if ca_file.is_some() {
        // Check the files here, before the key is sent.
        Authority::from_pem(&certificate, key.clone())?;
    }

    let request = RotateAuthorityRequest {
        retire,
        force,
        reason: reason.text,
        certificate,
        key,
    };
    let authorities = ctx.client.unary(AuthApi::rotate_authority, request).await?;
    ctx.printer.print_value(&authorities, "ca", || {
        if retire {
            "✔ only certificates of the newest authority are accepted\n".into()
        } else {
            "✔ there is a new authority; members and agents get new certificates now\n  \
             once all nodes were connected: kctl cluster ca rotate --retire\n"
                .into()
        }
    })
}
