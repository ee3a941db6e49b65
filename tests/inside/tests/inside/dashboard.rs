//! The dashboard, with many simulated agents (docs/dashboard.md).

mod fleet;
