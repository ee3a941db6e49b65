//! `kctl cluster status`: shows the members of the control plane.

use kctl_client::output::{Table, build_table, with_symbol};
use kctl_client::query::get_cluster;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::ClusterView;

pub(crate) async fn run(ctx: &CommandContext) -> CommandOutcome {
    let view = get_cluster(&ctx.client).await?;
    ctx.printer.print_value(&view, "cluster", || {
        ctx.printer.render_table(&member_table(&view))
    })
}

pub fn member_table(view: &ClusterView) -> Table {
    let row = |member: &kctl_protocol::proto::v1::MemberView| {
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
            match member.feature_level {
                // The member does not answer.
                0 => "-".into(),
                level => format!("{} (level {level})", member.version),
            },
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
