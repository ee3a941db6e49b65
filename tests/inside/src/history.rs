//! Checks whether histories of concurrent clients are linearizable: whether there is one order of
//! their calls, each between its begin and its end, in which
//! [`apply`](kctl_state::state::apply) alone gives the same results.

mod call;
mod check;
mod events;

pub use call::{Call, CallResult, to_call_result};
pub use check::{Verdict, check};
pub use events::{Event, Kind, parse};
