//! Feature levels, and the data of released builds (docs/upgrading.md).

mod levels;
mod released;
