//! The kinds of route, which differ in what a log tells about their outcome.

use serde::{Deserialize, Serialize};

use crate::word_enum;

word_enum! {
    /// Routes that are counted together have the greatest of their protocols.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum RouteProtocol {
        #[default]
        Http = "http",
        /// The route or its service speaks gRPC.
        Grpc = "grpc",
        /// TCP, TLS or UDP.
        Stream = "stream",
    }
}
