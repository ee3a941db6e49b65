//! How members, agents and clients talk to each other.
//!
//! A module belongs here if it defines how a value travels in a message.
//!
//! - [`proto`], [`codec`]: the generated gRPC messages and their codec. The `kctl.v1` views double
//!   as the JSON that users see.
//! - [`convert`], [`saved_entities`]: the agent protocol, from domain types to messages and back.
//! - [`change`], [`operation`], [`node_state`], [`member_state`]: the states that views carry as
//!   strings.
//! - [`traffic_notes`]: what the leader saw of the traffic during a change.
//! - [`open_enum`], [`word_enum!`](crate::word_enum): the macros that define such enums.
//! - [`format`](mod@format): which builds of kctl understand each other.

pub mod change;
pub mod codec;
pub mod convert;
pub mod format;
pub mod member_state;
pub mod node_state;
pub mod open_enum;
pub mod operation;
pub mod proto;
pub mod saved_entities;
pub mod traffic_notes;
mod unary;
mod word_enum;
