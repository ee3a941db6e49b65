//! Plugin entities outside the Admin API: in a declarative file, in a data plane's cache, and in
//! the ingress controller.

pub mod config_cache;
pub mod declarative_file;
pub mod declarative_plugins;
pub mod grpc_routes;
pub mod ingress;
pub mod licence;
pub mod plane_baselines;
pub mod schemas;
pub mod stored;
