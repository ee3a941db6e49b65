//! The part that a Kong plays in its cluster.

use crate::open_enum::open_enum;

open_enum! {
    /// Kong's setting `role`.
    #[derive(Default)]
    pub enum KongRole {
        /// The agent could not read Kong's settings.
        #[default]
        Unreported = "",
        /// It serves requests and owns its configuration.
        Traditional = "traditional",
        /// In hybrid mode: it has the database and the Admin API, and serves no requests.
        ControlPlane = "control_plane",
        /// In hybrid mode: it serves requests with the configuration of its control plane.
        DataPlane = "data_plane",
    }
}
