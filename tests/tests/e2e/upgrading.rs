//! Compatibility with other releases of kctl (docs/reference/upgrading.md).

mod mixed_apply;
mod mixed_members;
mod upgrade;
