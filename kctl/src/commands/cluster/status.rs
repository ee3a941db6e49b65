//! `kctl cluster status`: shows the members of the control plane.

use kctl_client::output::{Table, build_table, or_dash, with_symbol};
use kctl_client::query::get_cluster;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::attention::is_other_format;
use kctl_protocol::proto::v1::{ClusterView, MemberView};

pub(crate) async fn run(ctx: &CommandContext) -> CommandOutcome {
    let view = get_cluster(&ctx.client).await?;
    ctx.printer.print_value(&view, "cluster", || {
        ctx.printer.render_table(&member_table(&view))
    })
}

pub fn member_table(view: &ClusterView) -> Table {
    let row = |member: &MemberView| {
        // Artifacts are the packed releases, of which each member keeps a copy. Only the leader
        // knows the number, for the members that it reaches.
        let artifacts = match member.artifacts_missing {
            None => "-".into(),
            Some(0) => "all".into(),
            Some(n) => format!("{n} missing"),
        };
        vec![
            member.id.to_string(),
            member.address.clone(),
            member.role.clone(),
            with_symbol(&member.state),
            member.applied_index.to_string(),
            artifacts,
            describe_version(member),
        ]
    };
    build_table(
        &[
            "MEMBER",
            "ADDRESS",
            "ROLE",
            "STATE",
            "APPLIED",
            "ARTIFACTS",
            "VERSION",
        ],
        view.members.iter().map(row),
    )
}

/// Also says why a member that runs counts as unreachable.
fn describe_version(member: &MemberView) -> String {
    if is_other_format(member.format) {
        format!("{} (incompatible format {})", member.version, member.format)
    } else {
        or_dash(&member.version)
    }
}
