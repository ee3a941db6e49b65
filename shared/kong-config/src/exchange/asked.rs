//! Reads from the changes of a request which effects on clients its author asks for.

use std::collections::BTreeMap;

use kctl_protocol::intent::Effect;

use super::ConfigRequest;
use crate::compare::{Action, EntityChange, Row};

/// By the id of a configuration: the effect of its plugin that its change asks for, in its scope.
pub type AskedEffects = BTreeMap<String, Effect>;

/// `rows` are Kong's configurations before the `changes`.
pub(super) fn list(
    request: &ConfigRequest,
    changes: &[EntityChange],
    rows: &[Row],
) -> AskedEffects {
    let find_effect = |change: &EntityChange| match change.action {
        Action::Create => (!may_lack_scope(change, rows)).then_some(Effect::LockOut),
        Action::Delete => {
            let is_named = !request.deletes_pruned && request.delete.contains(&change.id);
            is_named.then_some(Effect::Opening)
        }
        Action::Update => {
            let switch = change.fields.iter().find(|field| field.path == "enabled")?;
            Some(if switch.new == true {
                Effect::LockOut
            } else {
                Effect::Opening
            })
        }
    };
    let changes = changes.iter();
    changes
        .filter_map(|change| Some((change.id.clone(), find_effect(change)?)))
        .collect()
}

/// Whether it is global although all others of its plugin have a scope. Its author has then
/// probably meant one of those.
fn may_lack_scope(change: &EntityChange, rows: &[Row]) -> bool {
    let mut others = rows
        .iter()
        .filter(|row| row.plugin == change.plugin)
        .peekable();
    change.scope.is_global() && others.peek().is_some() && others.all(|row| !row.scope.is_global())
}
