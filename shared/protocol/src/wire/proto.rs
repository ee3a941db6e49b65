//! The messages and services of `proto/`, as `kctl-proto-generator` has written them.

#![allow(missing_debug_implementations, clippy::all)]

pub mod v1 {
    include!("../../../generated/kctl.v1.rs");
}

pub mod agent {
    include!("../../../generated/kctl.agent.v1.rs");
}

pub mod raft {
    include!("../../../generated/kctl.raft.v1.rs");
}

/// Encoded `FileDescriptorSet` of all of the above, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("../../../generated/descriptors.bin");

/// Every method of every service, like `kctl.v1.PluginService/Install`.
pub const METHODS: &[&str] = &include!("../../../generated/methods.rs");
