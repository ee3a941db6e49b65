//! The person who looks at a page: what the page offers them, and how it calls the gRPC API in their name.

use axum::http::{HeaderMap, header};
use kctl_shared::audit::CLIENT;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::access::{Caller, Privilege};
use crate::state::access::Role;

#[derive(Clone, Debug, Default)]
pub(super) struct Viewer {
    /// Empty in a cluster that needs no login.
    pub name: String,
    /// The value that forms have to carry. Empty if the viewer has no secret to derive it from.
    pub form: String,
    /// Logged in with the form, and so can log out.
    pub has_session: bool,
    changes: Changes,
    pub credentials: Credentials,
}

/// The groups in which a viewer may make changes.
#[derive(Clone, Debug, Default)]
enum Changes {
    #[default]
    None,
    Group(String),
    All,
}

impl Viewer {
    /// `session` is the browser's cookie with the token behind it. `kctl dashboard` sends a header instead.
    pub fn new(caller: &Caller, headers: &HeaderMap, session: Option<(&str, &str)>) -> Self {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let header = text(header::AUTHORIZATION.as_str());
        let session = session.filter(|_| header.is_none());
        let secret = header.or(session.map(|(cookie, _)| cookie));

        let changes = match &caller.right {
            // Without a secret, a page of another site could send the forms.
            _ if secret.is_none() => Changes::None,
            Privilege::All => Changes::All,
            Privilege::Person { role, group, .. } if *role >= Role::Operator => group
                .as_ref()
                .map_or(Changes::All, |group| Changes::Group(group.to_string())),
            _ => Changes::None,
        };

        let authorization = header
            .map(str::to_owned)
            .or(session.map(|(_, token)| format!("Bearer {token}")));
        let mut authorization =
            authorization.and_then(|value| value.parse::<AsciiMetadataValue>().ok());
        authorization
            .iter_mut()
            .for_each(|value| value.set_sensitive(true));
        let is_person = matches!(caller.right, Privilege::Person { .. });
        Self {
            name: if is_person {
                caller.name.clone()
            } else {
                String::new()
            },
            form: secret.map(form_value).unwrap_or_default(),
            has_session: session.is_some(),
            changes,
            credentials: Credentials {
                authorization,
                client: text(CLIENT).and_then(|name| name.parse().ok()),
            },
        }
    }

    /// Whether pages show buttons for this group. The leader checks each change again.
    pub fn may_change(&self, group: &str) -> bool {
        match &self.changes {
            Changes::None => false,
            Changes::Group(own) => own == group,
            Changes::All => true,
        }
    }
}

/// Makes a gRPC call that of the viewer.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    authorization: Option<AsciiMetadataValue>,
    client: Option<AsciiMetadataValue>,
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in [
            ("authorization", &self.authorization),
            (CLIENT, &self.client),
        ] {
            if let Some(value) = value {
                request.metadata_mut().insert(key, value.clone());
            }
        }
        Ok(request)
    }
}

/// The value for the forms of a browser that has this secret.
pub(super) fn form_value(secret: &str) -> String {
    Digest::of(format!("kctl form {secret}").as_bytes()).hex()
}

/// # Errors
/// `FORM_OUTDATED` unless the form was made for this browser.
pub(super) fn check_form(expected: &str, given: &str) -> Result<(), Fault> {
    if !expected.is_empty() && expected == given {
        return Ok(());
    }
    Err(Fault::new(
        Code::FORM_OUTDATED,
        "this form does not belong to your session",
    )
    .hint("open the dashboard again, and repeat the action there"))
}
