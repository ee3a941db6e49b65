//! Reads Kong's entities, wherever a node has them. A *row* is the JSON of one entity, as the Admin
//! API shows it.

mod partials;
pub(crate) mod row;
mod source;
pub(crate) mod store;

pub use partials::Partials;
pub(crate) use source::stop_if;
pub use source::{Kind, Query, Source, Visitor, read_all};
pub use store::Store;
