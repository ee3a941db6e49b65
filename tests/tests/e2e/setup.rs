//! Setting kctl up, on machines and in containers (docs/reference/machines.md,
//! docs/reference/containers.md).

mod containers;
mod ephemeral;
mod ingress;
mod machines;
