//! Compatibility with other releases of kctl (docs/upgrading.md).

mod levels;
mod mixed_members;
mod released;
mod upgrade;
