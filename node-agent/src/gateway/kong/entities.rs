//! Reads and writes Kong's plugin entities, wherever the node keeps them.

pub(super) mod data_planes;
pub(super) mod declare;
pub(super) mod detach;
pub(super) mod fileless;
pub(super) mod posted;
