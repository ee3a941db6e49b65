//! Tests a change of plugins, makes it, proves it, and rolls it back.

pub(super) mod distress;
pub(super) mod down;
pub(super) mod enact;
pub(super) mod load;
pub(super) mod migrate;
pub(super) mod prove;
pub(super) mod reload;
pub(super) mod render;
pub(super) mod restart;
pub(super) mod trial;
