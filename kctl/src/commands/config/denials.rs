//! `kctl config accept`: accepts that a change of configurations denies requests which used to
//! succeed. Until then, `kctl status` reports those 4xx answers as the problem `CONFIG_DENIES`.

use kctl_client::client::ConfigApi;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{AcceptConfigsRequest, DenialsView};

use crate::cli::ConfigAcceptArgs;

pub(crate) async fn accept(ctx: &CommandContext, args: ConfigAcceptArgs) -> CommandOutcome {
    let dry_run = args.change.dry_run;
    let request = AcceptConfigsRequest {
        group: args.group.group,
        reason: args.change.reason.text,
        dry_run,
    };
    let response = ctx.client.unary(ConfigApi::accept, request).await?;
    let names: Vec<_> = response
        .accepted
        .iter()
        .filter_map(|denials| Some(denials.undo.as_ref()?.id.to_string()))
        .collect();
    ctx.printer.print_data(&response, &names.join("\n"), || {
        describe_accepted(&response.accepted, dry_run)
    })
}

fn describe_accepted(accepted: &[DenialsView], dry_run: bool) -> String {
    if accepted.is_empty() {
        return format!(
            "Nothing to accept: no change has {}.\n",
            Code::CONFIG_DENIES
        );
    }
    let verb = if dry_run {
        "Would accept"
    } else {
        "✔ Accepted"
    };
    let mut text = String::new();
    for denials in accepted {
        text += &format!("{verb} that {}\n", denials.message);
    }
    text
}
