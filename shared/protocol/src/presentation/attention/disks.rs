//! Lists the disks that are running out of space as problems.

use super::{AttentionItem, Severity};
use crate::codes::Code;
use crate::proto::v1::{DiskView, MemberView, NodeView};
use crate::spec::DiskSpace;

pub(super) fn find_for_member(member: &MemberView) -> Option<AttentionItem> {
    let prefix = format!("member {} ({}): ", member.id, member.address);
    let item = find_shortage(member.disk.as_ref()?, &prefix)?;
    Some(item.with_subject(member.id))
}

pub(super) fn find_for_node(node: &NodeView) -> impl Iterator<Item = AttentionItem> {
    node.disks.iter().filter_map(|disk| find_shortage(disk, ""))
}

fn find_shortage(disk: &DiskView, prefix: &str) -> Option<AttentionItem> {
    let space = DiskSpace::new(disk.directory.clone(), disk.free_bytes, disk.total_bytes)?;
    let shortage = space.find_shortage()?;
    let severity = if shortage.code == Code::DISK_LOW {
        Severity::Warning
    } else {
        Severity::Error
    };
    let message = format!("{prefix}{}", shortage.message);
    let remedy = "free some space on that file system";
    Some(AttentionItem::new(severity, shortage.code, message, remedy))
}
