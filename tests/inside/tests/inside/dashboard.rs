//! The dashboard, with many simulated agents (docs/reference/dashboard.md).

mod fleet;
