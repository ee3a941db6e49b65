//! `kctl cluster members | join | remove | transfer-leader`.

use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::member_state::MemberRole;
use kctl_shared::plural;
use kctl_shared::proto::v1::{
    JoinRequest, MemberChange, MemberView, RemoveMemberRequest, TransferLeaderRequest,
};
use tokio::time::Instant;

use super::status;
use crate::cli::MemberArgs;
use crate::client::ClusterApi;
use crate::command_context::CommandContext;
use crate::confirmation;
use crate::fail::{CliError, Outcome};
use crate::progress::Waits;

const LOOK: Duration = Duration::from_millis(250);

pub async fn list(ctx: &CommandContext) -> Outcome {
    let view = ctx.client.cluster().await?;
    ctx.printer.many(
        &view.members,
        |m| format!("member/{}", m.id),
        |_| status::member_table(&view),
    )
}

pub async fn join(ctx: &CommandContext, address: String, args: MemberArgs) -> Outcome {
    let request = JoinRequest {
        address,
        reason: args.reason.text.clone(),
        dry_run: args.dry_run,
    };
    let change = ctx.client.unary(ClusterApi::join, request).await?;
    let votes = |m: Option<&MemberView>| m.is_some_and(|m| m.role == MemberRole::Voter);
    let waits = |m: Option<&MemberView>| match m {
        Some(MemberView {
            artifacts_missing: Some(n @ 1..),
            ..
        }) => {
            format!("it still needs {}", plural::count(n, "artifact"))
        }
        Some(m) if m.role == MemberRole::Learner => "it is receiving the log".into(),
        _ => "it is being added".into(),
    };
    settle(ctx, &change, &args, votes, waits, "is a voter").await
}

pub async fn remove(ctx: &CommandContext, id: u64, args: MemberArgs, yes: bool) -> Outcome {
    if !yes && !args.dry_run {
        confirmation::ensure_terminal("removing a member")?;
        eprintln!(
            "Member {id} will be removed from the control plane. Its id cannot be used again."
        );
        confirmation::require_typed_word("the member's id", &id.to_string())?;
    }
    let request = RemoveMemberRequest {
        id,
        reason: args.reason.text.clone(),
        dry_run: args.dry_run,
    };
    let change = ctx.client.unary(ClusterApi::remove_member, request).await?;
    let waits = |_: Option<&MemberView>| "it is being removed".into();
    settle(
        ctx,
        &change,
        &args,
        |m| m.is_none(),
        waits,
        "is removed; its process exits by itself",
    )
    .await
}

/// Waits until the change has taken effect, and prints its progress.
async fn settle(
    ctx: &CommandContext,
    change: &MemberChange,
    args: &MemberArgs,
    is_so: impl Fn(Option<&MemberView>) -> bool,
    waits: impl Fn(Option<&MemberView>) -> String,
    done: &str,
) -> Outcome {
    let id = change.id;
    let tell = |text: &str| {
        ctx.printer.one(change, &format!("member/{id}"), || {
            format!("✔ member {id}{text}\n")
        })
    };

    if args.dry_run {
        return tell(": the change is possible (--dry-run)");
    }
    if args.detach {
        return tell(": the change has started; see kctl cluster members");
    }

    let deadline = Instant::now() + args.timeout;
    let mut said = Waits::without_bars(Some(args.timeout));
    loop {
        let view = ctx.client.cluster().await?;
        let member = view.members.iter().find(|m| m.id == id);
        if is_so(member) {
            break;
        }

        if said.is_due(member.map_or("", |m| &m.role), &Code::IN_PROGRESS, "") {
            eprintln!("  member {id}: {}", waits(member));
        }
        if Instant::now() > deadline {
            eprintln!("  still in progress; check again: kctl cluster members");
            return Err(CliError::Unfinished);
        }
        tokio::time::sleep(LOOK).await;
    }

    tell(&format!(" {done}"))
}

pub async fn transfer(ctx: &CommandContext, id: Option<u64>) -> Outcome {
    let request = TransferLeaderRequest { id };
    let now = ctx
        .client
        .unary(ClusterApi::transfer_leader, request)
        .await?;
    ctx.printer
        .one(&now, &format!("member/{}", now.leader), || {
            format!("✔ member {} leads (term {})\n", now.leader, now.term)
        })
}
