//! Checks a plugin the way Kong would load it, without Kong: reads its files and loads them in an
//! isolated LuaJIT.
//!
//! 1. [`check`] turns a package into a [`job`], and [`child`] starts this executable again for it.
//! 2. That process ([`isolated`]) has no files, no network, and little time and memory. It loads
//!    the plugin as Kong would (`lua/judge.lua`), and checks the source ([`scan`], [`typos`]).
//! 3. [`report`] applies the [`rules`] and the user's policies, and [`show`] formats the result.
//!
//! A plugin can harm only its own child process; a child that dies is a finding.
//!
//! [`instance`] rewrites a plugin for `--as` and `--priority`, and loads the result in the same
//! way.
//!
//! May use: `kctl-protocol`, `kctl-package`, `kctl-stand-in`.

mod check;
mod child;
mod dicts;
mod go_plugin;
mod inspect;
pub mod instance;
mod isolated;
mod job;
mod konnect;
mod report;
mod rockspec;
mod rules;
mod scan;
mod show;
mod target;
mod typos;
mod upgrade;
mod values;

pub use check::check_package;
pub use child::SANDBOX_SUBCOMMAND;
pub use inspect::{Attributes, FieldsByPath, InspectedSchema, Inspection, inspect};
pub use isolated::main;
pub use report::{LintReport, Verdict};
pub use rockspec::SandboxEvaluator;
pub use rules::{RuleOverride, Severity, default_level, parse_policy};
pub use show::{format_location, render_sarif, render_text};
pub use target::KongTarget;
pub use upgrade::UpgradeCheck;
pub use values::{
    Objection, SchemaReading, UnknownSchema, ValueVerdict, read_schema, validate_values,
};

#[cfg(test)]
mod tests;
