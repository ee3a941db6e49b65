//! The table of members, with the leader and the state of the quorum. It is the main part of
//! `/members`, and a part of the overview.

use askama::Template;
use kctl_protocol::fault::Fault;
use kctl_protocol::member_state::{MemberRole, MemberState};
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{ClusterView, MemberView};
use kctl_protocol::report::Mark;

use super::PageRequest;
use super::badge::StateBadge;
use super::code::CodeLink;
use super::frame::Content;
use super::moment::Moment;

const NO_LEADER: &str = "The cluster accepts no changes until a majority of the voting members \
    elects a leader. Kong nodes keep running unchanged.";

#[derive(Debug, Template)]
#[template(path = "quorum.html")]
pub(super) struct Quorum<'a> {
    verdict: StateBadge<'static>,
    explanation: String,
    term: u64,
    members: Vec<Row<'a>>,
}

#[derive(Debug)]
struct Row<'a> {
    member: &'a MemberView,
    state: StateBadge<'a>,
    /// Address of the member's dashboard, if it is an http or https URL.
    link: Option<&'a str>,
    /// This member serves the page.
    is_self: bool,
}

impl<'a> Quorum<'a> {
    pub fn new(cluster: Option<&'a ClusterView>, own_id: u64) -> Self {
        let members = cluster.map_or(&[][..], |c| &c.members);
        let leader = cluster.and_then(|cluster| cluster.leader);
        let (verdict, explanation) = judge_quorum(members, leader);

        let rows = members.iter().map(|member| Row {
            member,
            state: StateBadge::new(&member.state),
            link: (member.http.starts_with("http://") || member.http.starts_with("https://"))
                .then_some(member.http.as_str()),
            is_self: member.id == own_id,
        });
        Self {
            verdict,
            explanation,
            term: cluster.map_or(0, |c| c.term),
            members: rows.collect(),
        }
    }
}

/// Returns the badge for the state of the quorum, and a sentence that explains it.
fn judge_quorum(members: &[MemberView], leader: Option<u64>) -> (StateBadge<'static>, String) {
    let voters = members
        .iter()
        .filter(|m| m.role != MemberRole::Learner && m.role != MemberRole::Joining);
    let majority = voters.clone().count() / 2 + 1;
    let unreachable: Vec<_> = voters
        .clone()
        .filter(|m| m.state == MemberState::Unreachable)
        .map(|m| m.id.to_string())
        .collect();

    match leader {
        None => (
            StateBadge::marked(Mark::Failure, "no leader"),
            NO_LEADER.into(),
        ),
        Some(leader) if unreachable.is_empty() => (
            StateBadge::marked(Mark::Success, "quorum"),
            format!(
                "Member {leader} leads; a change needs {majority} of {}.",
                plural::count(voters.count(), "voting member")
            ),
        ),
        Some(leader) => (
            StateBadge::marked(Mark::Warning, "quorum, members unreachable"),
            format!(
                "Member {leader} leads and cannot reach member {}; a change needs {majority} \
                 of {}.",
                unreachable.join(", "),
                plural::count(voters.count(), "voting member")
            ),
        ),
    }
}

#[derive(Template)]
#[template(path = "members.html")]
struct MembersPage<'a> {
    quorum: Quorum<'a>,
    cluster: &'a ClusterView,
}

/// `/members`.
pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let cluster = &request.view.cluster.clone().unwrap_or_default();
    let quorum = Quorum::new(Some(cluster), request.shared.state.member);
    Ok(Content::new("Members", &MembersPage { quorum, cluster }))
}
