//! The kinds of route, which differ in what a log tells about their outcome.

use serde::{Deserialize, Serialize};

use crate::word_enum;

word_enum! {
    /// If routes of different protocols are counted together, the later variant stands for all.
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
