//! Reads Kong's entities, wherever a node has them. A row is the JSON of one entity, as the Admin
//! API shows it.

mod partials;
pub mod row;
mod source;
pub(crate) mod store;

pub use partials::Partials;
pub use source::{EntityKind, EntitySource, Query, Visitor, for_each_row, read_all, stop_if};
pub use store::EntityStore;
