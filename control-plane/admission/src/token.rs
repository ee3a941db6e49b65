//! Validates the requests that create a token, or that use a join token.

use kctl_protocol::certificate::{
    CertificateHolder, CertificateSubject, DAY_MS, JoinRole, UNLIMITED_USES,
};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::nonce;
use kctl_protocol::proto::v1;
use kctl_state::state::access::{AccessChange, TokenPurpose};

use crate::request;

const DEFAULT_TTL_MS: u64 = 3_600_000;
const MAX_TTL_MS: u64 = 5 * 365 * DAY_MS;
/// Most machines that may join with one token.
const MAX_USES: u32 = 10_000;
/// Characters of a token's name.
const MAX_NAME_CHARS: usize = 100;

/// A request that leaves the lifetime out has 0 there, and gets the default.
pub fn parse_ttl_ms(ttl_ms: u64) -> Result<u64, Fault> {
    if ttl_ms == 0 {
        return Ok(DEFAULT_TTL_MS);
    }
    if ttl_ms > MAX_TTL_MS {
        let days = MAX_TTL_MS / DAY_MS;
        let message = format!("a token counts for at most {days} days");
        return Err(Fault::new(Code::TOKEN_TTL_INVALID, message).hint("choose a shorter --ttl"));
    }
    Ok(ttl_ms)
}

pub fn parse_token_name(text: &str) -> Result<String, Fault> {
    if text.chars().count() > MAX_NAME_CHARS || text.chars().any(char::is_control) {
        let message =
            format!("the name of a token is one line of at most {MAX_NAME_CHARS} characters");
        return Err(Fault::new(Code::TOKEN_NAME_INVALID, message).hint("choose a shorter --name"));
    }
    Ok(text.to_owned())
}

pub fn parse_purpose(request: &v1::CreateTokenRequest) -> Result<TokenPurpose, Fault> {
    // A request that leaves `uses` out has 0 there, and gets one use.
    let uses = request.uses.max(1);
    let is_unlimited_for_nodes = request.role == JoinRole::Node && uses == UNLIMITED_USES;
    if uses > MAX_USES && !is_unlimited_for_nodes {
        return Err(Fault::new(
            Code::TOKEN_USES_INVALID,
            format!("at most {MAX_USES} machines can join with one token"),
        )
        .hint("choose a lower --uses; for nodes also: --uses unlimited"));
    }

    // An empty name means the default group for a node, but all groups for a person.
    let group = request::parse_group(&request.group)?;
    let is_limited_to_group = !request.group.is_empty();
    // `role` is either the kind of machine that joins, or the role of a person.
    Ok(match JoinRole::parse(&request.role) {
        Some(JoinRole::Node) => TokenPurpose::Nodes { group, uses },
        Some(JoinRole::Member) => TokenPurpose::Members { uses },
        None => TokenPurpose::Requests {
            role: request.role.parse()?,
            group: is_limited_to_group.then_some(group),
            // `once` would make a token that is replaced at its first login.
            once: false,
        },
    })
}

/// Identifies one use of a join token, so that a retry of the same request costs no second use.
fn redemption_key(request: &v1::CertifyRequest) -> Digest {
    let signing_request = Digest::of(&request.request);
    let text = format!("{} {} {}", signing_request, request.subject, request.nonce);
    Digest::of(text.as_bytes())
}

/// Builds the change that counts one use of a join token by `holder`, the machine that gets the
/// certificate. `id` and `hash` are the token's.
pub fn build_redemption(
    id: String,
    hash: Digest,
    holder: CertificateHolder,
    request: v1::CertifyRequest,
) -> Result<AccessChange, Fault> {
    let key = redemption_key(&request);

    // The nonce identifies an agent's installation. It names a group only if the node is
    // ephemeral, which means that it joins and leaves without approval.
    if let CertificateSubject::Node(node) = holder.subject
        && let Some(group) = nonce::group(&request.nonce)
    {
        let group = request::parse_group(group)?;
        return Ok(AccessChange::RedeemEphemeral {
            id,
            hash,
            node,
            group,
            key,
        });
    }
    Ok(AccessChange::Redeem {
        id,
        hash,
        subject: request.subject,
        installation: holder.installation,
        key,
    })
}
