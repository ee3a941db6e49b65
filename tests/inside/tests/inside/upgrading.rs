//! Feature levels, and the data of released builds (docs/reference/upgrading.md).

mod levels;
mod released;
