//! Tests the order of writes. An expectation such as `"a- b=n c="` reads: delete `a`, write `b`
//! with the instance name `n`, then write `c` without an instance name.

use serde_json::json;

use super::*;

/// A change of the entity `id`, whose scope is a service of the same name.
fn change(
    id: &str,
    action: Action,
    old_name: Option<&str>,
    new_name: Option<&str>,
) -> EntityChange {
    let scope = Scope {
        service: Some(id.to_owned()),
        ..Scope::default()
    };
    EntityChange {
        action,
        entry: None,
        id: id.to_owned(),
        plugin: "p".to_owned(),
        names: scope.clone(),
        scope,
        instance_name: new_name.map(str::to_owned),
        old_instance_name: old_name.map(str::to_owned),
        overwrites: Vec::new(),
        is_conditional: false,
        fields: Vec::new(),
        body: (action != Action::Delete)
            .then(|| serde_json::from_value(json!({"instance_name": new_name})).unwrap()),
    }
}

/// The writes as `id=instance name`, `id-` for deletions.
fn describe_writes(changes: &[EntityChange]) -> String {
    let writes = order(changes).into_iter().map(|write| match write.body {
        None => format!("{}-", write.id),
        Some(body) => {
            format!(
                "{}={}",
                write.id,
                body.to_value()["instance_name"]
                    .as_str()
                    .unwrap_or_default()
            )
        }
    });
    writes.collect::<Vec<_>>().join(" ")
}

#[test]
fn entities_are_deleted_last() {
    let changes = [
        change("a", Action::Delete, None, None),
        change("b", Action::Update, None, None),
        change("c", Action::Create, None, None),
    ];
    assert_eq!(describe_writes(&changes), "c= b= a-");
}

#[test]
fn a_deletion_that_frees_a_name_comes_before_the_creation_that_takes_it() {
    let changes = [
        change("a", Action::Delete, Some("n"), Some("n")),
        change("b", Action::Create, None, Some("n")),
    ];
    assert_eq!(describe_writes(&changes), "a- b=n");
}

#[test]
fn a_name_moves_along_a_chain() {
    let changes = [
        change("a", Action::Create, None, Some("1")),
        change("b", Action::Update, Some("1"), Some("2")),
        change("c", Action::Update, Some("2"), None),
    ];
    assert_eq!(describe_writes(&changes), "c= b=2 a=1");
}

#[test]
fn names_that_move_in_a_circle_leave_one_entity_without_a_name_for_a_moment() {
    let swap = [
        change("a", Action::Update, Some("1"), Some("2")),
        change("b", Action::Update, Some("2"), Some("1")),
    ];
    assert_eq!(describe_writes(&swap), "a= b=1 a=2");
    let three = [
        change("a", Action::Update, Some("1"), Some("2")),
        change("b", Action::Update, Some("2"), Some("3")),
        change("c", Action::Update, Some("3"), Some("1")),
    ];
    assert_eq!(describe_writes(&three), "a= c=1 b=3 a=2");
}

#[test]
fn an_id_or_scope_is_free_before_it_is_taken_again() {
    let mut moved = change("a", Action::Create, None, None);
    moved.scope.service = Some("other".to_owned());
    assert_eq!(
        describe_writes(&[moved, change("a", Action::Delete, None, None)]),
        "a- a="
    );
    let mut renamed = change("b", Action::Create, None, None);
    renamed.scope.service = Some("a".to_owned());
    assert_eq!(
        describe_writes(&[renamed, change("a", Action::Delete, None, None)]),
        "a- b="
    );
}
