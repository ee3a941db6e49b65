//! Members, leader and quorum.

use askama::Template;
use kctl_shared::fault::Fault;
use kctl_shared::member_state::{MemberRole, MemberState};
use kctl_shared::plural;
use kctl_shared::proto::v1::{ClusterView, MemberView};

use super::badge::{StateBadge, Tone};
use super::code::CodeLink;
use super::moment::Moment;
use super::{Content, Visit};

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
    answers: bool,
}

impl<'a> Quorum<'a> {
    pub fn new(cluster: Option<&'a ClusterView>, answering: u64) -> Self {
        let members = cluster.map_or(&[][..], |c| &c.members);
        let voters = members.iter().filter(|m| m.role != MemberRole::Learner);
        let needed = voters.clone().count() / 2 + 1;
        let missing: Vec<_> = voters
            .clone()
            .filter(|m| m.state == MemberState::Unreachable)
            .map(|m| m.id.to_string())
            .collect();

        let (verdict, explanation) = match cluster.and_then(|c| c.leader) {
            None => (
                StateBadge { tone: Tone::Bad, symbol: "✖", text: "no leader" },
                "The cluster accepts no changes until a majority of the voting members elects a leader. \
                 Kong nodes keep running unchanged."
                    .into(),
            ),
            Some(leader) if missing.is_empty() => (
                StateBadge { tone: Tone::Good, symbol: "✔", text: "quorum" },
                format!(
                    "Member {leader} leads; a change needs {needed} of {}.",
                    plural::count(voters.count(), "voting member")
                ),
            ),
            Some(leader) => (
                StateBadge { tone: Tone::Warn, symbol: "▲", text: "quorum, members unreachable" },
                format!(
                    "Member {leader} leads and cannot reach member {}; a change needs {needed} of {}.",
                    missing.join(", "),
                    plural::count(voters.count(), "voting member")
                ),
            ),
        };

        let rows = members.iter().map(|member| Row {
            member,
            state: StateBadge::new(&member.state),
            link: (member.http.starts_with("http://") || member.http.starts_with("https://"))
                .then_some(member.http.as_str()),
            answers: member.id == answering,
        });
        Self {
            verdict,
            explanation,
            term: cluster.map_or(0, |c| c.term),
            members: rows.collect(),
        }
    }
}

#[derive(Template)]
#[template(path = "members.html")]
struct MembersPage<'a> {
    quorum: Quorum<'a>,
    cluster: &'a ClusterView,
}

/// `/members`.
pub(super) fn render(visit: &Visit) -> Result<Content, Fault> {
    let cluster = &visit.view.cluster.clone().unwrap_or_default();
    let quorum = Quorum::new(Some(cluster), visit.shared.state.member);
    Ok(Content::new("Members", &MembersPage { quorum, cluster }))
}
