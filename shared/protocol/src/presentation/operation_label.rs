//! Names an operation for people: by the number of its change. Its id appears only in JSON.

use std::fmt::{self, Display};

use crate::proto::v1::OperationView;
use crate::suggestion::SuggestedCommand;

/// What people call an operation. In a sentence, it displays as `change 7`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationLabel {
    pub group: String,
    pub plugin: String,
    /// A plan and a mere rehearsal belong to no change, so their plugin stands for them.
    pub change: Option<u32>,
}

impl OperationLabel {
    /// Names the plugin's running operation, for callers that do not know its change.
    pub fn of_plugin(plugin: impl Display, group: impl Display) -> Self {
        Self {
            group: group.to_string(),
            plugin: plugin.to_string(),
            change: None,
        }
    }

    /// The argument of `kctl operation …`.
    pub fn to_argument(&self) -> String {
        match self.change {
            Some(number) => number.to_string(),
            None => self.plugin.clone(),
        }
    }

    /// `kctl operation VERB 7`, with the group, because each group numbers its own changes.
    pub fn suggest(&self, verb: &str) -> SuggestedCommand {
        SuggestedCommand::new(&format!("operation {verb}"))
            .arg(self.to_argument())
            .group(&self.group)
    }

    pub fn suggest_watch(&self) -> SuggestedCommand {
        self.suggest("status").arg("-w")
    }

    /// The undo of a running change aborts its operations, and takes back its earlier steps too.
    pub fn suggest_abort(&self) -> SuggestedCommand {
        match self.change {
            Some(number) => SuggestedCommand::new("undo").arg(number).group(&self.group),
            None => self.suggest("abort"),
        }
    }

    /// The command that lets the operation go on without `node`.
    pub fn suggest_excuse(&self, node: impl Display) -> SuggestedCommand {
        self.suggest("excuse").node(node).arg("-m").arg("REASON")
    }
}

impl Display for OperationLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.change {
            Some(number) => write!(f, "change {number}"),
            None => write!(f, "the operation on {}", self.plugin),
        }
    }
}

impl OperationView {
    pub fn label(&self) -> OperationLabel {
        OperationLabel {
            group: self.group.clone(),
            plugin: self.plugins.first().cloned().unwrap_or_default(),
            change: (self.change != 0).then_some(self.change),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_label(change: Option<u32>) -> OperationLabel {
        OperationLabel {
            group: "eu".into(),
            plugin: "geo".into(),
            change,
        }
    }

    #[test]
    fn commands_name_the_change_and_its_group() {
        let label = build_label(Some(7));
        assert_eq!(
            label.suggest("promote").to_string(),
            "kctl operation promote 7 --group eu"
        );
        assert_eq!(label.suggest_abort().to_string(), "kctl undo 7 --group eu");
    }

    #[test]
    fn without_a_change_commands_name_the_plugin() {
        assert_eq!(
            build_label(None).suggest_abort().to_string(),
            "kctl operation abort geo --group eu"
        );
    }
}
