//! Passes requests from a follower to the leader, so that one address of any member is enough.
//!
//! The follower copies the request and its streams, token included, and says which certificate the caller presented. The leader
//! believes that from members only, and then decides about the original caller.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::{HeaderMap, HeaderValue, Request, Response};
use kctl_net::network::{REDIRECT_UNLESS, Timeouts};
use kctl_net::tls::CertificateStatus;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::Channel;

use super::table::AccessRule;
use super::{Caller, ConnectionPeer};
use crate::raft::PEER_TIMEOUTS;
use crate::status_publisher::StatusPublisher;

/// The header of a forwarded request: Base64 of the JSON of `Option<Presented>`.
pub const FORWARDED: &str = "kctl-forwarded";
/// A busy leader may answer pings late. Clients and agents wait as long.
const TIMEOUTS: Timeouts = Timeouts {
    keepalive: std::time::Duration::from_secs(5),
    ..PEER_TIMEOUTS
};

#[derive(Clone, Debug)]
pub struct Forwarder {
    pub publisher: StatusPublisher,
    /// Ends forwarded streams.
    pub shutdown: CancellationToken,
}

impl Forwarder {
    /// The leader's URL, if the request should go there.
    pub(super) fn target(
        &self,
        row: &AccessRule,
        caller: &Caller,
        headers: &HeaderMap,
    ) -> Option<String> {
        // Members reach each other, and a request that is forwarded only once cannot circle.
        let is_member = caller.certificate().is_some() && caller.node().is_none();
        if row.local || self.publisher.leads() || is_member || headers.contains_key(FORWARDED) {
            return None;
        }
        // An older leader would take the request for this member's own.
        if self
            .publisher
            .consensus
            .with_state(|s| s.feature_level < Level::THREE)
        {
            return None;
        }

        let leader = self.publisher.leader_url()?;
        headers
            .get(REDIRECT_UNLESS)
            .is_none_or(|unreachable| unreachable == leader.as_str())
            .then_some(leader)
    }

    /// Each request gets a connection of its own: thousands of agents' streams would exceed the limits of a shared one.
    pub(super) async fn connect(&self, leader: &str) -> Option<Channel> {
        let connected = self.publisher.dialer.connect(leader, TIMEOUTS).await;
        connected
            .inspect_err(|fault| tracing::debug!(%fault, "cannot forward a request"))
            .ok()
    }
}

/// Sends the request to the leader, and returns its answer as it begins.
pub(super) async fn pass(mut leader: Channel, mut request: Request<Body>) -> Response<Body> {
    let presented = request
        .extensions()
        .get::<ConnectionPeer>()
        .and_then(|peer| peer.certificate.as_ref());
    let text = BASE64.encode(serde_json::to_vec(&presented).unwrap_or_default());
    request.headers_mut().insert(
        FORWARDED,
        HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("")),
    );

    let answer = async {
        std::future::poll_fn(|context| leader.poll_ready(context)).await?;
        leader.call(request).await
    };
    answer.await.unwrap_or_else(|error| {
        let message = format!(
            "the connection to the leader broke ({error}); the change may or may not have taken effect"
        );
        Fault::new(Code::NO_QUORUM, message)
            .hint("repeat the command with the same --request-id")
            .to_status(None)
            .into_http()
    })
}

/// The certificate that the original caller presented.
pub(super) fn presented(header: &HeaderValue) -> Result<Option<CertificateStatus>, Fault> {
    let read = BASE64
        .decode(header)
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok());
    read.ok_or_else(|| {
        Fault::new(
            Code::NOT_ALLOWED,
            format!("the header {FORWARDED} is not valid"),
        )
    })
}
