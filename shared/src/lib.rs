//! The types and modules that two or more crates of kctl share. Only this crate translates the agent protocol to
//! protobuf.
//!
//! - [`name`], [`digest`], [`package`]: what a plugin, a release and an artifact are.
//! - [`spec`]: the desired state of a node ([`spec::NodeSpec`]) and the state that its agent last proved
//!   ([`spec::NodeStatus`]).
//! - [`convert`]: the agent protocol, from domain to protobuf and back.
//! - [`proto`]: the generated messages. The `kctl.v1` views double as the JSON that users see.
//! - [`served`]: how a node's Kong answered requests before and after a reload.
//! - [`method`]: how a release gets onto a node; [`nginx`]: the nginx settings that it needs.
//! - [`fault`], [`endpoint`], [`time`]: errors with stable codes, addresses that may be bound or dialled, timestamps.
//! - [`signature`]: signatures of releases.
//! - [`tls`]: certificates, encrypted connections, and the tokens of people and machines.
//! - [`version`]: compares two versions; [`level`]: what each build of kctl understands.
//! - [`audit`]: records of changes, chained by hashes.
//! - [`bodies`]: encoding of whole plugin entities between agent and control plane.
//! - [`codes`]: every stable code and what it means; [`attention`]: problems of a cluster and how to fix them.
//! - [`network`], [`simulated`]: the ports to connections, and to clock and threads.
//! - [`daemon`], [`word`]: how a daemon starts and ends, how a state is shown.

pub mod attention;
pub mod audit;
pub mod bodies;
pub mod codec;
pub mod codes;
pub mod configs;
pub mod convert;
pub mod daemon;
pub mod digest;
pub mod endpoint;
pub mod fault;
pub mod http;
pub mod level;
pub mod method;
pub mod mutant;
pub mod name;
pub mod network;
pub mod nginx;
pub mod package;
pub mod probe;
pub mod proto;
pub mod served;
pub mod signature;
pub mod simulated;
pub mod spec;
pub mod time;
pub mod tls;
pub mod traffic;
pub mod upload;
pub mod version;
pub mod word;
