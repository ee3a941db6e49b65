//! Checks a plugin the way Kong would load it, without Kong: reads its files and loads them in an isolated LuaJIT.
//!
//! ```text
//! LoadedPackage (+ rockspec) ─▶ report ─▶ child: this executable again, no files, no network, little time and memory
//!                                 ▲          ├─ lua/judge.lua   errors that Kong would report on loading
//!                                 │          └─ scan.rs         checks of the source text
//!                                 └── rules.rs (codes, severity, help), policy ─▶ show.rs (human, SARIF)
//! ```
//!
//! A plugin can harm only its own child process; a child that dies is a finding.

mod child;
mod described;
mod dicts;
mod inspect;
mod isolated;
mod job;
mod report;
mod rockspec;
mod rules;
mod scan;
mod show;
mod target;
mod upgrade;

pub use child::VERB;
pub use inspect::{Attributes, Fields, Inspection, inspect};
pub use isolated::main;
pub use report::{LintReport, Verdict, judge};
pub use rockspec::SandboxEvaluator;
pub use rules::{Policy, level, policy};
pub use show::{human, sarif};
pub use target::KongTarget;
pub use upgrade::UpgradeCheck;

#[cfg(test)]
mod tests;
