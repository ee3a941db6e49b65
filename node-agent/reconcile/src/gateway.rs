//! The interface to Kong: everything the agent needs from a gateway, in the agent's terms.
//!
//! The crate `kctl-kong-adapter` implements it for Kong; simulations have their own.

mod changes;
mod entities;
mod runtime;
mod traffic;

pub use changes::{
    ChangeRehearsal, ConfigCheck, ConfigChecks, EnactError, Intent, PluginListChanges, Preflight,
    ProgressCallback, RehearsalReports, RehearsedUpgrades,
};
pub use entities::{Configurations, Entities, POSTED_CONFIG_NAME};
pub use runtime::{KongObservation, Runtime};
pub use traffic::{
    Crash, LogHistory, Pace, ProbeOutcome, ResponseBatch, RouteSets, ServerExit, Traffic,
    TrafficSample, UncaughtError,
};

/// All jobs of a gateway. No method has a default, so a simulated Kong has to say what it does for
/// each.
pub trait Gateway: Runtime + PluginListChanges + Configurations + Traffic {}

impl<T: Runtime + PluginListChanges + Configurations + Traffic> Gateway for T {}
