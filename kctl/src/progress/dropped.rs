//! Shows the values that a change of release has taken out of effect.

use kctl_shared::operation::OperationKind;
use kctl_shared::plural;
use kctl_shared::proto::v1::{ConfigHistoryRequest, DroppedValuesView, OperationView};

use crate::client::{Client, ConfigApi};

pub(super) async fn show(client: &Client, operations: &[OperationView]) {
    let Some(upgrade) = operations
        .iter()
        .find(|view| view.kind == OperationKind::Upgrade)
    else {
        return;
    };
    // Only a caller who may read the group's configurations gets them. An error here must not hide the operation's result.
    let request = ConfigHistoryRequest {
        group: upgrade.group.clone(),
    };
    let Ok(history) = client.unary(ConfigApi::history, request).await else {
        return;
    };
    for dropped in history
        .dropped
        .iter()
        .filter(|dropped| operations.iter().any(|view| view.id == dropped.operation))
    {
        eprint!("{}", describe(dropped));
    }
}

fn describe(
    DroppedValuesView {
        plugin,
        version,
        first,
        count,
        ..
    }: &DroppedValuesView,
) -> String {
    let mut text = if first.is_empty() {
        format!(
            "▲ {plugin} {version} has fewer fields, and Kong did not list their values in time.\n"
        )
    } else {
        format!(
            "▲ {plugin} {version} has no field for {}:\n",
            plural::count(*count, "value")
        )
    };
    text.extend(first.iter().map(|value| format!("    {value}\n")));
    if let more @ 1.. = count.saturating_sub(first.len() as u64) {
        text += &format!("    and {more} more\n");
    }
    text + "  Dropped values are kept, and return with a release that has their fields.\n"
}
