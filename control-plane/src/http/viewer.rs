//! The person who looks at a dashboard page: which buttons they get, their CSRF token, and the
//! credentials with which the page calls the gRPC API for them.
//!
//! The CSRF token is derived from a value that other sites cannot read: the request's
//! `Authorization` header, or else its session cookie.

use axum::http::{HeaderMap, header};
use kctl_protocol::audit::CLIENT_METADATA_KEY;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::access::Role;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::access::{Caller, Privilege};

#[derive(Clone, Debug, Default)]
pub(super) struct Viewer {
    /// Empty in a cluster that needs no login.
    pub name: String,
    /// The value that forms have to carry. Empty if the viewer has no secret to derive it from.
    pub csrf_token: String,
    /// Logged in with the form, and so can log out.
    pub has_session: bool,
    can_write: bool,
    /// The group that the viewer's token is limited to.
    own_group: Option<String>,
    pub credentials: Credentials,
}

/// A browser's session cookie, and the token that is sealed in it.
#[derive(Clone, Copy)]
pub(super) struct BrowserSession<'a> {
    pub cookie: &'a str,
    pub token: &'a str,
}

impl Viewer {
    /// An `Authorization` header, which `kctl dashboard` sends, takes precedence over a session.
    pub fn new(caller: &Caller, headers: &HeaderMap, session: Option<BrowserSession<'_>>) -> Self {
        let header_text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let auth_header = header_text(header::AUTHORIZATION.as_str());
        let session = if auth_header.is_some() { None } else { session };
        let secret = auth_header.or(session.map(|session| session.cookie));

        let may_operate = match caller.privilege {
            Privilege::All => true,
            Privilege::Person { role, .. } => role >= Role::Operator,
            _ => false,
        };
        let authorization = match session {
            Some(session) => to_sensitive_metadata(&format!("Bearer {}", session.token)),
            None => auth_header.and_then(to_sensitive_metadata),
        };

        let is_person = matches!(caller.privilege, Privilege::Person { .. });
        Self {
            name: if is_person {
                caller.name.clone()
            } else {
                String::new()
            },
            csrf_token: secret.map(derive_csrf_token).unwrap_or_default(),
            has_session: session.is_some(),
            // Without a secret, no CSRF token could protect the buttons.
            can_write: may_operate && secret.is_some(),
            own_group: match &caller.privilege {
                Privilege::Person { group, .. } => group.as_ref().map(ToString::to_string),
                _ => None,
            },
            credentials: Credentials {
                authorization,
                client: header_text(CLIENT_METADATA_KEY).and_then(|name| name.parse().ok()),
            },
        }
    }

    /// Whether pages show this group's changes, and which plugins it configures.
    pub fn may_read(&self, group: &str) -> bool {
        self.own_group.as_deref().is_none_or(|own| own == group)
    }

    /// # Errors
    /// `GROUP_NOT_ALLOWED` unless [`Self::may_read`].
    pub fn ensure_may_read(&self, group: &str) -> Result<(), Fault> {
        if self.may_read(group) {
            return Ok(());
        }
        let message = format!("the token of {} does not cover group {group}", self.name);
        Err(Fault::new(Code::GROUP_NOT_ALLOWED, message).hint(SuggestedCommand::new("auth whoami")))
    }

    /// Whether pages show buttons for this group. The leader checks each change again.
    pub fn may_change(&self, group: &str) -> bool {
        self.can_write && self.may_read(group)
    }
}

/// Converts a credential to gRPC metadata that debug output hides; `None` if it is no valid value.
fn to_sensitive_metadata(credential: &str) -> Option<AsciiMetadataValue> {
    let mut value: AsciiMetadataValue = credential.parse().ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Adds the viewer's credentials to a gRPC call.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    authorization: Option<AsciiMetadataValue>,
    client: Option<AsciiMetadataValue>,
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in [
            ("authorization", &self.authorization),
            (CLIENT_METADATA_KEY, &self.client),
        ] {
            if let Some(value) = value {
                request.metadata_mut().insert(key, value.clone());
            }
        }
        Ok(request)
    }
}

/// The CSRF token of a browser that has this secret.
pub(super) fn derive_csrf_token(secret: &str) -> String {
    Digest::of(format!("kctl form {secret}").as_bytes()).hex()
}

/// # Errors
/// `FORM_OUTDATED` unless the form was made for this browser.
pub(super) fn check_csrf_token(expected: &str, given: &str) -> Result<(), Fault> {
    if !expected.is_empty() && expected == given {
        return Ok(());
    }
    Err(Fault::new(
        Code::FORM_OUTDATED,
        "this form does not belong to your session",
    )
    .hint("open the dashboard again, and repeat the action there"))
}
