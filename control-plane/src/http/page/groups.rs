//! `/groups`: the nodes that share a Kong configuration store, and the rules for their changes.

use askama::Template;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::GroupView;

use super::PageRequest;
use super::badge::StateBadge;
use super::frame::Content;
use super::link::{self, Buttons};
use super::moment::Moment;
use super::node::hold_button;
use super::nodes::StateCounts;

#[derive(Template)]
#[template(path = "groups.html")]
struct GroupsPage<'a> {
    rows: Vec<Row<'a>>,
}

struct Row<'a> {
    group: &'a GroupView,
    counts: StateCounts<'a>,
    plugins: Vec<&'a str>,
    buttons: Buttons,
}

pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let rows = request
        .view
        .groups
        .iter()
        .map(|group| Row::new(group, request))
        .collect();
    Ok(Content::new("Groups", &GroupsPage { rows }))
}

impl<'a> Row<'a> {
    fn new(group: &'a GroupView, request: &'a PageRequest) -> Self {
        let view = &*request.view;
        let name = group.name.as_str();

        Self {
            group,
            counts: StateCounts::new(
                view,
                view.nodes.iter().filter(|n| n.group == name),
                &[("group", name)],
            ),
            plugins: view
                .plugins
                .iter()
                .filter(|p| p.group == name)
                .map(|p| p.name.as_str())
                .collect(),
            buttons: hold_button(request, name, &link::group(name), group.hold.is_some()),
        }
    }
}
