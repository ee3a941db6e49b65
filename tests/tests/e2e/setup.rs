//! Setting kctl up, on machines and in containers (docs/getting-started.md, docs/machines.md,
//! docs/containers.md).

mod containers;
mod ephemeral;
mod getting_started;
mod ingress;
mod machines;
