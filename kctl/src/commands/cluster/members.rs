//! `kctl cluster members | join | remove | transfer-leader`: lists and changes the members of the
//! control plane. The leader adds or removes a member in the background, so kctl polls for the end.

use std::time::Duration;

use kctl_client::client::ClusterApi;
use kctl_client::options::ProgressStyle;
use kctl_client::progress::WaitThrottle;
use kctl_client::{CliError, CommandContext, CommandOutcome, confirmation, plain_note};
use kctl_protocol::member_state::MemberRole;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{
    JoinRequest, MemberChange, MemberView, RemoveMemberRequest, TransferLeaderRequest,
};
use kctl_protocol::runtime::{Poller, TimedOut};

use super::status;
use crate::cli::MemberArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What a change of membership makes of the member. The methods get the member as the cluster
/// lists it now, or `None` if it is not listed.
#[derive(Clone, Copy)]
enum Goal {
    Voter,
    Removed,
}

impl Goal {
    fn is_reached(self, member: Option<&MemberView>) -> bool {
        match self {
            Self::Voter => member.is_some_and(|member| member.role == MemberRole::Voter),
            Self::Removed => member.is_none(),
        }
    }

    fn describe_progress(self, member: Option<&MemberView>) -> String {
        let missing_artifacts = member.and_then(|m| m.artifacts_missing).unwrap_or(0);
        let is_learner = member.is_some_and(|m| m.role == MemberRole::Learner);
        match self {
            Self::Voter if missing_artifacts > 0 => format!(
                "it still needs {}",
                plural::count(missing_artifacts, "artifact")
            ),
            Self::Voter if is_learner => "it is receiving the log".into(),
            Self::Voter => "it is being added".into(),
            Self::Removed => "it is being removed".into(),
        }
    }

    fn describe_result(self) -> &'static str {
        match self {
            Self::Voter => "is a voter",
            Self::Removed => "is removed; its process exits by itself",
        }
    }
}

pub(crate) async fn list(ctx: &CommandContext) -> CommandOutcome {
    let view = ctx.client.cluster().await?;
    ctx.printer.print_list(
        &view.members,
        |m| format!("member/{}", m.id),
        |_| status::member_table(&view),
    )
}

pub(crate) async fn join(
    ctx: &CommandContext,
    address: String,
    args: MemberArgs,
) -> CommandOutcome {
    let request = JoinRequest {
        address,
        reason: args.reason.text.clone(),
        dry_run: args.dry_run,
    };
    let change = ctx.client.unary(ClusterApi::join, request).await?;
    wait_for_change(ctx, &change, &args, Goal::Voter).await
}

pub(crate) async fn remove(
    ctx: &CommandContext,
    id: u64,
    args: MemberArgs,
    yes: bool,
) -> CommandOutcome {
    if !yes && !args.dry_run {
        confirmation::ensure_terminal("removing a member")?;
        plain_note!(
            "Member {id} will be removed from the control plane. Its id cannot be used again."
        );
        confirmation::require_typed_word(&id.to_string())?;
    }
    let request = RemoveMemberRequest {
        id,
        reason: args.reason.text.clone(),
        dry_run: args.dry_run,
    };
    let change = ctx.client.unary(ClusterApi::remove_member, request).await?;
    wait_for_change(ctx, &change, &args, Goal::Removed).await
}

/// Waits until the change has taken effect, and prints its progress.
async fn wait_for_change(
    ctx: &CommandContext,
    change: &MemberChange,
    args: &MemberArgs,
    goal: Goal,
) -> CommandOutcome {
    let id = change.id;
    let print_result = |text: &str| {
        ctx.printer
            .print_value(change, &format!("member/{id}"), || {
                format!("✔ member {id}{text}\n")
            })
    };

    if args.dry_run {
        return print_result(": the change is possible (--dry-run)");
    }
    if args.detach {
        return print_result(": the change has started; see kctl cluster members");
    }

    let poller = Poller::every(POLL_INTERVAL).for_at_most(args.timeout);
    let mut throttle = WaitThrottle::new(ProgressStyle::Auto, Some(args.timeout));
    loop {
        let view = ctx.client.cluster().await?;
        let member = view.members.iter().find(|m| m.id == id);
        if goal.is_reached(member) {
            break;
        }

        throttle.show_work(&format!("member {id}: {}", goal.describe_progress(member)));
        if let Err(TimedOut) = poller.pause().await {
            plain_note!("  still in progress; check again: kctl cluster members");
            return Err(CliError::Unfinished);
        }
    }

    print_result(&format!(" {}", goal.describe_result()))
}

pub(crate) async fn transfer(ctx: &CommandContext, id: Option<u64>) -> CommandOutcome {
    let request = TransferLeaderRequest { id };
    let response = ctx
        .client
        .unary(ClusterApi::transfer_leader, request)
        .await?;
    ctx.printer
        .print_value(&response, &format!("member/{}", response.leader), || {
            format!(
                "✔ member {} leads (term {})\n",
                response.leader, response.term
            )
        })
}
