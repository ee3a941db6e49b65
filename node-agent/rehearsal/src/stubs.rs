//! What the two stubs of a rehearsal answer. One stands for every upstream. The other stands for
//! every service that a plugin calls by itself, such as an identity provider.

/// The answers during one request.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StubAnswers {
    pub upstream: StubReply,
    pub service: ServiceAnswer,
}

/// An HTTP response of a stub.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StubReply {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// For the report, such as `404 without a body`.
    pub label: String,
}

impl StubReply {
    /// The label is the status followed by `content`, as in `500 with HTML`.
    pub(crate) fn new(status: u16, content_type: &str, body: &str, content: &str) -> Self {
        Self {
            status,
            headers: vec![("content-type".into(), content_type.into())],
            body: body.into(),
            label: format!("{status} {content}"),
        }
    }

    pub(crate) fn without_body(status: u16) -> Self {
        Self {
            status,
            headers: Vec::new(),
            body: String::new(),
            label: format!("{status} without a body"),
        }
    }
}

impl Default for StubReply {
    fn default() -> Self {
        let body = r#"{"message":"Hello from the upstream"}"#;
        Self::new(200, "application/json", body, "with invented JSON")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceAnswer {
    /// The connection is refused.
    #[default]
    Refuses,
    /// A 5xx.
    Fails(StubReply),
    /// A 401 or 403, or a 200 whose fields deny.
    Denies(StubReply),
    /// Any other 200.
    Agrees(StubReply),
}

/// A rehearsal sends its requests in this order of the service's answers. Plugins cache answers,
/// and a cached approval must never meet a request that counts as denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// No connection, or an error status.
    Refusal,
    /// A 200 that denies. A plugin that reads only the status takes it for an approval.
    FalseFields,
    Approval,
}

impl Stage {
    pub const ALL: [Self; 3] = [Self::Refusal, Self::FalseFields, Self::Approval];

    pub fn successor(self) -> Option<Self> {
        Self::ALL.into_iter().find(|stage| *stage > self)
    }
}

impl ServiceAnswer {
    pub fn stage(&self) -> Stage {
        match self {
            Self::Agrees(_) => Stage::Approval,
            Self::Denies(reply) if reply.status == 200 => Stage::FalseFields,
            Self::Refuses | Self::Fails(_) | Self::Denies(_) => Stage::Refusal,
        }
    }

    pub fn reply(&self) -> Option<&StubReply> {
        match self {
            Self::Refuses => None,
            Self::Fails(reply) | Self::Denies(reply) | Self::Agrees(reply) => Some(reply),
        }
    }
}
