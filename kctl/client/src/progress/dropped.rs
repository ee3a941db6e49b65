//! Warns after an upgrade about configured values for which the new release's schema has no field.

use kctl_protocol::operation::OperationKind;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{DroppedValuesView, OperationView};

use crate::Client;
use crate::output::print_to_stderr;
use crate::query::fetch_config_history;

pub(super) async fn show(client: &Client, operations: &[OperationView]) {
    let Some(upgrade) = operations
        .iter()
        .find(|view| view.kind == OperationKind::Upgrade)
    else {
        return;
    };
    // The operations of one command share a group, so one request covers them all. It fails for a
    // user who may not read configurations, and that must not hide the operation's result.
    let Ok(history) = fetch_config_history(client, &upgrade.group).await else {
        return;
    };
    for dropped in history
        .dropped
        .iter()
        .filter(|dropped| operations.iter().any(|view| view.id == dropped.operation))
    {
        print_to_stderr(&describe(dropped));
    }
}

fn describe(dropped: &DroppedValuesView) -> String {
    let DroppedValuesView {
        plugin,
        version,
        first: examples,
        count,
        ..
    } = dropped;
    // The leader has no examples if it could not read the values before the upgrade.
    let mut text = if examples.is_empty() {
        format!(
            "▲ {plugin} {version} has fewer fields, and Kong did not list their values in time.\n"
        )
    } else {
        format!(
            "▲ {plugin} {version} has no field for {}:\n",
            plural::count(*count, "value")
        )
    };
    text.extend(examples.iter().map(|value| format!("    {value}\n")));
    let more = count.saturating_sub(examples.len() as u64);
    if more > 0 {
        text += &format!("    and {more} more\n");
    }
    text + "  Dropped values are kept, and return with a release that has their fields.\n"
}
