//! Plugin entities outside the Admin API: in a declarative file, in a data plane's cache, and in
//! the ingress controller.

pub(crate) mod config_cache;
pub(crate) mod declarative_file;
pub(crate) mod declarative_plugins;
pub(crate) mod ingress;
pub(crate) mod plane_baselines;
pub mod schemas;
