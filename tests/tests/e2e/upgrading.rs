//! Compatibility with other releases of kctl (docs/upgrading.md).

mod levels;
mod released;
mod upgrade;
