//! The vocabulary and the protocol that all parts of kctl share. Nothing here opens a file or a connection.
//!
//! - [`name`], [`digest`], [`version`], [`signature`], [`operation_id`]: what identifies a plugin, a release and an operation.
//! - [`spec`]: the desired state of a node ([`spec::NodeSpec`]) and the state that its agent last proved
//!   ([`spec::NodeStatus`]). Their parts are in [`method`], [`nginx`], [`configs`], [`probe`], [`traffic`] and [`timeline`].
//! - [`proto`], [`codec`]: the generated messages. The `kctl.v1` views double as the JSON that users see.
//! - [`convert`], [`saved_entities`]: the agent protocol, from domain to protobuf and back.
//! - [`fault`], [`codes`]: errors, and the catalogue of their stable codes.
//! - [`operation`], [`node_state`], [`member_state`]: the states that views name.
//! - [`attention`], [`reach`], [`word`]: problems of a cluster with their fixes, and how a state is shown.
//! - [`preview`], [`operation_log`], [`evidence`]: what a removal would do, what an operation did and what clients got, for the
//!   terminal and the dashboard.
//! - [`plural`]: nouns and verbs that agree with a number.
//! - [`open_enum`]: enums that keep the unknown words of newer peers. [`word_enum!`] defines those that need not.
//! - [`audit`]: records of changes, chained by hashes.
//! - [`certificate`]: whom a certificate identifies, and until when.
//! - [`level`]: what each build of kctl understands.
//! - [`time`], [`runtime`]: timestamps, and the port to the clock and to threads.
//! - [`mutant`]: bugs that tests plant.

pub mod attention;
pub mod audit;
pub mod certificate;
pub mod codec;
pub mod codes;
pub mod configs;
pub mod convert;
pub mod digest;
pub mod evidence;
pub mod export;
pub mod fault;
pub mod level;
pub mod member_state;
pub mod method;
pub mod mutant;
pub mod name;
pub mod nginx;
pub mod node_state;
pub mod nonce;
pub mod open_enum;
pub mod operation;
pub mod operation_id;
pub mod operation_log;
pub mod plural;
pub mod preview;
pub mod probe;
pub mod proto;
pub mod reach;
pub mod runtime;
pub mod saved_entities;
pub mod signature;
pub mod spec;
pub mod time;
pub mod timeline;
pub mod traffic;
pub mod version;
pub mod word;
mod word_enum;
