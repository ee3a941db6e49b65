//! Observes the node's Kong without changing it.

pub(super) mod dialect;
pub(super) mod observe;
pub(super) mod servers;
pub(super) mod upgrade;
