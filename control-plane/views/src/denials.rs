//! The view of the configurations that deny requests which used to succeed.

use kctl_protocol::attention::MAX_NAMED;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_rollout::traffic::later::routes::find_denials;
use kctl_rollout::undo::UndoPlanner;
use kctl_state::state::configs::denials::{self, OpenDenials};

use crate::ViewSources;

impl ViewSources<'_> {
    /// One view for each revision of configurations whose denials are still open, newest first.
    /// They end when a person accepts them, or the edits behind them are taken back.
    pub fn denials(&self, name: &GroupName) -> Vec<v1::DenialsView> {
        let Some(group) = self.state.groups.get(name) else {
            return Vec::new();
        };
        let in_current_traffic = find_denials(self.state, self.fleet, name, self.now);
        let open = denials::list_open(self.state, group, &in_current_traffic);
        open.iter()
            .map(|open| build_view(&self.undo_planner(name, group, &group.changes), open))
            .collect()
    }
}

fn build_view(history: &UndoPlanner<'_>, open: &OpenDenials<'_>) -> v1::DenialsView {
    let plugins: Vec<_> = open
        .suspects
        .keys()
        .map(|plugin| (*plugin).to_owned())
        .collect();
    let change = history.group.change(open.change);
    // Suggest the undo of the whole change, for which the list of plugins is empty. If that may be
    // rejected, undo only the suspected plugins. If even that may be, add `--overwrite`.
    let can_undo = |plugins| change.is_some_and(|change| history.is_certain(change, plugins));
    let undo = v1::SuggestedUndo {
        group: history.name.to_string(),
        id: open.change,
        plugins: if can_undo(&[]) {
            Vec::new()
        } else {
            plugins.clone()
        },
        overwrite: !can_undo(&plugins),
    };
    v1::DenialsView {
        revision: open.revision,
        plugins,
        message: describe(open),
        undo: Some(undo),
    }
}

fn describe(open: &OpenDenials<'_>) -> String {
    let mut suspects = Vec::new();
    for (plugin, edits) in &open.suspects {
        suspects.extend(edits.iter().map(|edit| format!("{plugin}, {}", edit.scope)));
    }
    if suspects.len() > MAX_NAMED {
        suspects.truncate(MAX_NAMED);
        suspects.push("and more".to_owned());
    }
    let mut message = format!(
        "change {} ({}) denies requests that used to succeed: {}",
        open.change,
        suspects.join("; "),
        open.figures
    );
    if open.may_have_ended {
        message += "; not checked again since a later change edited its configurations";
    }
    message
}
