//! Decodes the places in [`Operation::entities`](super::Operation::entities).

/// Lists kind and id of each object in a place such as `route+consumer route=R,consumer=C`.
pub fn decode_place(place: &str) -> impl Iterator<Item = (&str, &str)> {
    let (_, targets) = place.split_once(' ').unwrap_or_default();
    targets
        .split_terminator(',')
        .map(|target| target.split_once('=').unwrap_or((target, "")))
}
