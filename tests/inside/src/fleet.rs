//! Real members with up to thousands of simulated agents, for tests and benchmarks of scale.

pub mod agents;
pub mod members;
