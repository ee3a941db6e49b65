//! Decodes the values of [`Operation::entities`](super::Operation::entities). Each is a "place": a
//! text that says which routes, services or consumers a plugin configuration is attached to.

/// Lists the kind and id of each object in a place: `route+consumer route=R,consumer=C` yields
/// `("route", "R")` and `("consumer", "C")`. The word before the space only repeats the kinds. A
/// global configuration has no objects, and an object without `=` gets an empty id.
pub fn decode_place(place: &str) -> impl Iterator<Item = (&str, &str)> {
    let (_, targets) = place.split_once(' ').unwrap_or_default();
    targets
        .split_terminator(',')
        .map(|target| target.split_once('=').unwrap_or((target, "")))
}
