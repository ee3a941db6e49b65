//! The upgrade from a released kctl (docs/reference/upgrading.md).

mod upgrade;
