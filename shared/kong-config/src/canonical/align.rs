//! Pairs the elements of a list in the user's file (`wanted`) with those in Kong (`live`).
//!
//! A masked value (`****`) means "keep Kong's value". The user may have reordered the list, so
//! without pairing, an element could get the secret of its neighbour.

use serde_json::Value;

use super::canonical_elements;
use crate::schema::{FieldKind, SchemaField};
use crate::secret::stands_for;

/// For each wanted element, its counterpart: the live element that agrees in everything that is not
/// masked, at the same position if possible; otherwise the one at the same position, if no other
/// element claims it.
pub(super) fn align<'a>(
    element: &SchemaField,
    wanted: &[Value],
    live: &'a [Value],
) -> Vec<Option<&'a Value>> {
    let wanted = canonical_elements(element, wanted);
    let candidates = canonical_elements(element, live);
    // Positions mean something only if no element was added or removed.
    let same_length = wanted.len() == live.len();
    let mut is_free = vec![true; live.len()];
    let mut counterparts = vec![None; wanted.len()];

    // Match in three passes, the most certain first. Pass 1: equal elements at the same position.
    for (index, value) in wanted.iter().enumerate() {
        if same_length && is_equal_except_masks(Some(element), value, &candidates[index]) {
            counterparts[index] = Some(&live[index]);
            is_free[index] = false;
        }
    }

    // Pass 2: an element that equals exactly one free live element.
    for (counterpart, value) in counterparts.iter_mut().zip(&wanted) {
        if counterpart.is_some() {
            continue;
        }
        let mut matches = (0..live.len()).filter(|&index| {
            is_free[index] && is_equal_except_masks(Some(element), value, &candidates[index])
        });
        if let Some(index) = matches.next()
            && matches.next().is_none()
        {
            *counterpart = Some(&live[index]);
            is_free[index] = false;
        }
    }

    // Pass 3: the position alone, if that live element is still free.
    for (index, counterpart) in counterparts.iter_mut().enumerate() {
        if counterpart.is_none() && same_length && is_free[index] {
            *counterpart = Some(&live[index]);
        }
    }
    counterparts
}

/// A missing value that Kong generates counts as masked.
fn is_equal_except_masks(field: Option<&SchemaField>, wanted: &Value, live: &Value) -> bool {
    let find_inner = |name: &str| match &field?.kind {
        FieldKind::Record(record) => record.fields.get(name),
        FieldKind::Array(inner) | FieldKind::Set(inner) | FieldKind::Map(inner) => Some(&**inner),
        _ => None,
    };
    match (wanted, live) {
        _ if stands_for(wanted, live) => true,
        (Value::Null, _) if field.is_some_and(SchemaField::is_generated) => true,
        (Value::Object(wanted), Value::Object(live)) => wanted.iter().all(|(name, value)| {
            is_equal_except_masks(
                find_inner(name),
                value,
                live.get(name).unwrap_or(&Value::Null),
            )
        }),
        (Value::Array(wanted), Value::Array(live)) => {
            wanted.len() == live.len()
                && wanted
                    .iter()
                    .zip(live)
                    .all(|(wanted, live)| is_equal_except_masks(find_inner(""), wanted, live))
        }
        _ => wanted == live,
    }
}
