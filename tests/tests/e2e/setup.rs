//! Setting kctl up, on machines and in containers (docs/start/getting-started.md, docs/reference/machines.md,
//! docs/reference/containers.md).

mod containers;
mod ephemeral;
mod getting_started;
mod ingress;
mod machines;
