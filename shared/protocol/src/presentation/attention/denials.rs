//! Lists as problems the changes of configurations after which Kong denies requests that used to
//! succeed. That may be intended, so each problem offers two commands: undo it, or accept it.

use super::{AttentionItem, Remedy, Severity};
use crate::codes::Code;
use crate::proto::v1::{DenialsView, GroupView};
use crate::suggestion::SuggestedCommand;

impl DenialsView {
    pub fn suggest_undo(&self) -> SuggestedCommand {
        self.undo.clone().unwrap_or_default().to_command()
    }

    pub fn suggest_accept(&self) -> SuggestedCommand {
        let group = self.undo.as_ref().map_or("", |undo| undo.group.as_str());
        SuggestedCommand::new("config accept").group(group)
    }
}

pub(super) fn find_denials(group: &GroupView) -> Vec<AttentionItem> {
    group
        .denials
        .iter()
        .map(|denials| build_item(group, denials))
        .collect()
}

fn build_item(group: &GroupView, denials: &DenialsView) -> AttentionItem {
    // A problem has one subject, so the group stands for several plugins.
    let subject = match &denials.plugins[..] {
        [plugin] => plugin,
        _ => &group.name,
    };
    let message = format!(
        "{}; if that is intended: {}",
        denials.message,
        denials.suggest_accept()
    );
    let remedy = Remedy {
        text: denials.suggest_undo().to_string(),
        undo: denials.undo.clone(),
        ..Default::default()
    };
    AttentionItem::new(Severity::Error, Code::CONFIG_DENIES, message, remedy).with_subject(subject)
}
