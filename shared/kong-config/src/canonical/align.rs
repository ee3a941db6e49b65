//! Finds for each element of a wanted list the element that it stands for in the live list, so that a masked value gets
//! its own secret back and not that of a neighbour.

use serde_json::Value;

use super::filled;
use crate::schema::Field;
use crate::secret::is_masked;

/// For each wanted element, its counterpart: the live element that agrees in everything that is not masked, at the same
/// position if possible; otherwise the one at the same position, if no other element claims it.
pub(super) fn align<'a>(
    element: &Field,
    wanted: &[Value],
    live: &'a [Value],
) -> Vec<Option<&'a Value>> {
    let forms = |list: &[Value]| {
        list.iter()
            .map(|value| filled(element, value))
            .collect::<Vec<_>>()
    };
    let wanted = forms(wanted);
    let forms = forms(live);
    let same_length = wanted.len() == live.len();
    let mut free = vec![true; live.len()];
    let mut found: Vec<Option<usize>> = vec![None; wanted.len()];

    // Match in three passes, the most certain first. Pass 1: elements that agree at the same position.
    for (index, wanted) in wanted.iter().enumerate() {
        if same_length && agrees(wanted, &forms[index]) {
            (found[index], free[index]) = (Some(index), false);
        }
    }

    // Pass 2: an element that agrees with exactly one free live element.
    for (found, wanted) in found
        .iter_mut()
        .zip(&wanted)
        .filter(|(found, _)| found.is_none())
    {
        let mut agreeing =
            (0..forms.len()).filter(|index| free[*index] && agrees(wanted, &forms[*index]));
        if let (Some(index), None) = (agreeing.next(), agreeing.next()) {
            (*found, free[index]) = (Some(index), false);
        }
    }

    // Pass 3: the position alone, if that live element is still free.
    let by_position = |index: usize| (same_length && free[index]).then_some(index);
    found
        .into_iter()
        .enumerate()
        .map(|(index, found)| live.get(found.or(by_position(index))?))
        .collect()
}

fn agrees(wanted: &Value, live: &Value) -> bool {
    match (wanted, live) {
        _ if is_masked(wanted) => true,
        (Value::Object(wanted), Value::Object(live)) => wanted
            .iter()
            .all(|(name, value)| agrees(value, live.get(name).unwrap_or(&Value::Null))),
        (Value::Array(wanted), Value::Array(live)) => {
            wanted.len() == live.len()
                && wanted
                    .iter()
                    .zip(live)
                    .all(|(wanted, live)| agrees(wanted, live))
        }
        _ => wanted == live,
    }
}
