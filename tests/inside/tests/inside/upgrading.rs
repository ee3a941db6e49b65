//! Formats, and the data of released builds (docs/reference/upgrading.md).

mod formats;
mod released;
