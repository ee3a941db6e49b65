//! What the two stubs of a rehearsal answer. One stands for every *upstream*. The other stands for
//! every *service* that a plugin calls by itself, such as an identity provider.

/// The answers during one request.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StubAnswers {
    pub upstream: Reply,
    pub service: ServiceAnswer,
}

/// An HTTP response of a stub.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reply {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// For the report, such as `404 without a body`.
    pub label: String,
}

impl Default for Reply {
    fn default() -> Self {
        Self {
            status: 200,
            headers: vec![("content-type".into(), "application/json".into())],
            body: r#"{"message":"Hello from the upstream"}"#.into(),
            label: "200 with invented JSON".into(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceAnswer {
    /// The connection is refused.
    #[default]
    Refuses,
    /// A 5xx.
    Fails(Reply),
    /// A 401 or 403, or a 200 whose fields are false.
    Denies(Reply),
    /// Any other 200.
    Agrees(Reply),
}

impl ServiceAnswer {
    pub fn reply(&self) -> Option<&Reply> {
        match self {
            Self::Refuses => None,
            Self::Fails(reply) | Self::Denies(reply) | Self::Agrees(reply) => Some(reply),
        }
    }
}
