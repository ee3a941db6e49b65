//! `/codes/CODE`: what `kctl explain` says about a code, and the links to that page.

use askama::Template;
use axum::response::Response;
use kctl_protocol::codes::{self, Code, CodeEntry};
use kctl_protocol::fault::Fault;
use kctl_protocol::spelling::did_you_mean;

use super::advice::Advice;
use super::frame::{Content, static_page};
use super::{PageRequest, link};

/// A code, as a link if this version can explain it.
#[derive(Debug, Template)]
#[template(path = "code_link.html")]
pub(super) struct CodeLink {
    code: Code,
}

impl CodeLink {
    pub fn new(code: &impl ToString) -> Self {
        Self {
            code: Code::parse(&code.to_string()),
        }
    }
}

#[derive(Template)]
#[template(path = "code.html")]
struct CodePage {
    entry: &'static CodeEntry,
    command: Advice,
}

pub(super) async fn show(request: PageRequest) -> Response {
    let unknown = || {
        let similar = did_you_mean(&request.name, codes::all().map(|entry| entry.code.as_str()));
        Fault::new(
            Code::CODE_UNKNOWN,
            format!("there is no code {:?}{similar}", request.name),
        )
        .hint("to list all codes: kctl explain")
    };
    let content = codes::find(&request.name).ok_or_else(unknown).map(|entry| {
        let command = Advice::new(&format!("kctl explain {}", entry.code));
        Content::new(entry.code.as_str(), &CodePage { entry, command })
    });
    static_page(&request, content)
}
