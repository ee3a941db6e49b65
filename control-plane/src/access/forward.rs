//! Passes requests from a follower to the leader, so that one address of any member is enough.
//!
//! The follower copies the request and its streams, token included, and says which certificate the
//! caller presented. The leader believes that from members only, and then decides about the
//! original caller.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::{HeaderMap, HeaderValue, Request, Response};
use kctl_net::network::{Dialer, REDIRECT_UNLESS, Timeouts};
use kctl_net::tls::CertificateStatus;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_raft::{Consensus, PEER_TIMEOUTS};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::Channel;

use super::table::AccessRule;
use super::{Caller, ConnectionPeer};

/// The header of a forwarded request: Base64 of the JSON of `Option<CertificateStatus>`.
pub const FORWARDED: &str = "kctl-forwarded";
/// A busy leader may answer pings late. Clients and agents wait as long.
const TIMEOUTS: Timeouts = Timeouts {
    keepalive: std::time::Duration::from_secs(5),
    ..PEER_TIMEOUTS
};

#[derive(Clone, Debug)]
pub struct Forwarder {
    pub consensus: Consensus,
    pub dialer: Dialer,
    /// Ends forwarded streams.
    pub shutdown: CancellationToken,
}

impl Forwarder {
    /// The leader's URL, if the request should go there.
    pub(super) fn target(
        &self,
        rule: &AccessRule,
        caller: &Caller,
        headers: &HeaderMap,
    ) -> Option<String> {
        let any_member_can_answer = rule.local;
        if any_member_can_answer || self.consensus.is_leader() {
            return None;
        }
        // Members can call the leader directly. Unlike an agent's, their certificate names no node.
        let is_member = caller.certificate().is_some() && caller.node().is_none();
        if is_member {
            return None;
        }
        // Forwarding at most once prevents loops.
        if headers.contains_key(FORWARDED) {
            return None;
        }

        let leader = self.consensus.leader_url()?;
        // With this header, a client asks to be redirected instead. Its value names the one
        // exception: a leader that the client cannot reach itself.
        let Some(unreachable_leader) = headers.get(REDIRECT_UNLESS) else {
            return Some(leader);
        };
        (unreachable_leader == leader.as_str()).then_some(leader)
    }

    /// Each request gets a connection of its own: thousands of agents' streams would exceed the
    /// limits of a shared one.
    pub(super) async fn connect(&self, leader: &str) -> Option<Channel> {
        let connected = self.dialer.connect(leader, TIMEOUTS).await;
        connected
            .inspect_err(|fault| tracing::debug!(%fault, "cannot forward a request"))
            .ok()
    }
}

/// Sends the request to the leader. Returns once the response headers have arrived.
pub(super) async fn send_to_leader(
    mut leader: Channel,
    mut request: Request<Body>,
) -> Response<Body> {
    let certificate = request
        .extensions()
        .get::<ConnectionPeer>()
        .and_then(|peer| peer.certificate.as_ref());
    // Encoding cannot fail. If it did, the leader would reject the empty header.
    let text = BASE64.encode(serde_json::to_vec(&certificate).unwrap_or_default());
    request.headers_mut().insert(
        FORWARDED,
        HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("")),
    );

    let response = async {
        std::future::poll_fn(|context| leader.poll_ready(context)).await?;
        leader.call(request).await
    };
    response.await.unwrap_or_else(|error| {
        let message = format!(
            "the connection to the leader broke ({error}); the change may or may not have taken \
             effect"
        );
        let no_redirect = None;
        Fault::new(Code::NO_QUORUM, message)
            .hint("repeat the command with the same --request-id")
            .to_status(no_redirect)
            .into_http()
    })
}

/// The certificate that the original caller presented.
pub(super) fn decode_forwarded_certificate(
    header: &HeaderValue,
) -> Result<Option<CertificateStatus>, Fault> {
    let decoded = BASE64
        .decode(header)
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok());
    decoded.ok_or_else(|| {
        Fault::new(
            Code::NOT_ALLOWED,
            format!("the header {FORWARDED} is not valid"),
        )
    })
}
