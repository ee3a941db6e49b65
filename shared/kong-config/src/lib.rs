//! Plugin configurations of Kong: what a user describes, what a Kong has, and the difference. Pure:
//! no IO and no clock.
//!
//! ```text
//! decK file ──▶ deck ──▶ ConfigEntry ─┐
//!                                     ├─▶ compare ──▶ changes ──▶ order ──▶ requests to Kong
//! Admin API ─▶ schema, rows ──────────┘
//! ```
//!
//! | Module | Answers |
//! |---|---|
//! | `deck` | What does a user's file say about plugins? |
//! | `declarative` | How does a node's declarative file change, and is it what Kong runs? |
//! | `depth` | Is a value of a request nested too deeply? |
//! | `filled_size` | Is a request too large with the defaults of its own schemas? |
//! | `schema` | Which fields does a plugin have? |
//! | `check` | Does a configuration fit the schema? |
//! | `fit` | Which values does a release lack the fields for? |
//! | `canonical` | Are two configurations the same for Kong? What is sent to Kong? |
//! | `scope` | Which objects does a reference mean? |
//! | `compare` | What has to change in Kong? |
//! | `order` | In which order can it be written? |
//! | `ordering` | Which plugins does a configuration run before or after? |
//! | `effective` | Which configuration does Kong use for a request? |
//! | `secret` | Which values are secret? |
//! | `variables` | Which fields have their values from `DECK_` variables? |
//! | `exchange` | What does an agent answer when the control plane asks it to compare? |
//! | `prune` | Which deletions does a prune of some plugins make? |
//! | `review` | Has a person seen all changes that are due? |
//! | `edit` | What did a change do to a configuration? Has another writer interfered? |
//! | `patch` | What do the assignments of `kctl config set` make of a configuration? |
//! | `revert` | Which request takes a revision back? |
//! | `writes` | What does an agent write now, and which drift does it report? |
//! | `sending` | Which request makes a write? What has Kong made of it? |
//! | `defaults` | Which values did an entry's defaults have when Kong stored them? |
//! | `unknown_fields` | Which fields of an entity does kctl only pass on? |
//! | `export` | How would a user describe what Kong has? |
//!
//! May use: `kctl-protocol`.

#![deny(clippy::disallowed_methods)]

pub mod canonical;
pub mod check;
pub mod compare;
pub mod deck;
pub mod declarative;
pub mod defaults;
pub mod depth;
pub mod edit;
pub mod effective;
pub mod entry;
pub mod exchange;
pub mod export;
#[cfg(test)]
mod fake;
pub mod filled_size;
pub mod fit;
pub mod late_defaults;
pub mod message;
pub mod migration;
pub mod order;
pub mod ordering;
mod packed;
pub mod patch;
pub mod problem;
#[cfg(test)]
mod property_tests;
pub mod prune;
pub mod revert;
pub mod review;
pub mod schema;
pub mod scope;
pub mod secret;
pub mod sending;
pub mod unknown_fields;
pub mod variables;
pub mod writes;

pub use entry::ConfigEntry;
pub use packed::PackedJson;
pub use scope::Scope;
