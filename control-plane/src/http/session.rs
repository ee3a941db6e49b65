//! Authorizes HTTP requests, and gives browsers a session.
//!
//! Scripts send `Authorization: Bearer TOKEN`. A browser sends a cookie, which counts only for the dashboard's routes. Scripts of
//! the page cannot read it, and other sites cannot make the browser send it. Every form carries a value derived from it.

use askama::Template;
use axum::Form;
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Redirect, Response};
use futures_util::StreamExt as _;
use kctl_net::cookies;
use kctl_shared::codes::{Class, Code};
use kctl_shared::fault::Fault;
use serde::Deserialize;

use super::assets::Assets;
use super::viewer::{self, Viewer, form_value};
use super::{Context, HandlerState, page, refuse, rpc};
use crate::access::{ConnectionPeer, table};

/// Holds the session of a person who logged in.
const SESSION: &str = "kctl_session";
/// Holds a random value for the login form, before there is a session.
const VISIT: &str = "kctl_visit";
/// Nothing else may read or send the cookie.
const ATTRIBUTES: &str = "; Path=/; Secure; HttpOnly; SameSite=Strict";

fn cookie<'a>(headers: &'a HeaderMap, name: &'a str) -> Option<&'a str> {
    cookies::named(headers, name).next()
}

/// The token behind the browser's session.
fn token(shared: &HandlerState, headers: &HeaderMap) -> Option<String> {
    shared.sessions.as_ref()?.token(cookie(headers, SESSION)?)
}

fn check_form(headers: &HeaderMap, name: &str, value: &str) -> Result<(), Fault> {
    viewer::check_form(
        &cookie(headers, name).map(form_value).unwrap_or_default(),
        value,
    )
}

pub(super) async fn admit(State(shared): Context, mut request: Request, next: Next) -> Response {
    let (Some(authorizer), Some(path)) = (
        &shared.state.authorizer,
        request.extensions().get::<MatchedPath>(),
    ) else {
        return next.run(request).await;
    };

    let method = if request.method() == Method::HEAD {
        &Method::GET
    } else {
        request.method()
    };
    let row = table::find(&format!("{method} {}", path.as_str()))
        // Another method than the route has: its caller learns that, if it may use the route.
        .or_else(|| table::find(&format!("GET {}", path.as_str())));
    let Some(row) = row else {
        return refuse(
            StatusCode::FORBIDDEN,
            &Fault::new(Code::NOT_ALLOWED, "this path is closed to all callers"),
        );
    };

    let peer = request.extensions().get::<ConnectionPeer>().cloned();
    let session = cookie(request.headers(), SESSION).map(str::to_owned);
    let token = token(&shared, request.headers()).filter(|_| row.browsers);
    let has_header = request.headers().contains_key(header::AUTHORIZATION);

    let headers = request.headers();
    let admitted = authorizer
        .admit(row, peer.as_ref(), headers, token.as_deref())
        .await;
    match admitted {
        Ok((caller, permit)) => {
            if row.browsers {
                let session = session.as_deref().zip(token.as_deref());
                let viewer = Viewer::new(&caller, request.headers(), session);
                request.extensions_mut().insert(viewer);
            }
            request.extensions_mut().insert(caller.clone());
            let response = next.run(request).await;

            let is_stream = response
                .headers()
                .get(header::CONTENT_TYPE)
                .is_some_and(|t| t == "text/event-stream");
            if !is_stream || permit.is_none() {
                return response;
            }
            let authorizer = authorizer.clone();
            let revoked = Box::pin(async move { authorizer.revoked(&caller).await });
            response.map(|body| {
                let pieces = body.into_data_stream().take_until(revoked);
                Body::from_stream(pieces.map(move |piece| {
                    // It lasts as long as the stream.
                    let _permit = &permit;
                    piece
                }))
            })
        }
        Err(fault) => {
            let is_page = row.what == "GET /" || (row.browsers && wants_html(request.headers()));
            if is_page && !has_header && fault.code.class() == Class::Unauthenticated {
                let why = match (token, session) {
                    (Some(_), _) => fault.message,
                    (None, Some(_)) => "your session has ended".into(),
                    (None, None) => String::new(),
                };
                let next = request
                    .uri()
                    .path_and_query()
                    .map_or("/", |asked| asked.as_str());
                return login_page(
                    &shared.assets,
                    request.headers(),
                    &why,
                    next,
                    StatusCode::UNAUTHORIZED,
                );
            }
            if row.browsers && wants_html(request.headers()) {
                return page::refusal(&shared, &fault);
            }
            refuse(status_of(&fault), &fault)
        }
    }
}

/// Whether a browser asks for a page to show, and not a script for data.
pub(super) fn wants_html(headers: &HeaderMap) -> bool {
    headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|types| types.contains("text/html"))
}

pub(super) fn status_of(fault: &Fault) -> StatusCode {
    match fault.code.class() {
        // A page or form has no arguments that could be invalid, only a state that does not fit.
        Class::General => StatusCode::CONFLICT,
        class => rpc::http_status(class.into()),
    }
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    assets: &'a Assets,
    form: String,
    why: &'a str,
    next: &'a str,
}

fn set(name: &str, value: &str, more: &str) -> HeaderValue {
    HeaderValue::from_str(&format!("{name}={value}{ATTRIBUTES}{more}"))
        .unwrap_or_else(|_| HeaderValue::from_static(""))
}

fn login_page(
    assets: &Assets,
    headers: &HeaderMap,
    why: &str,
    next: &str,
    status: StatusCode,
) -> Response {
    let known = cookie(headers, VISIT).filter(|value| value.len() == 32);
    let visit = known.map_or_else(|| hex::encode(rand::random::<[u8; 16]>()), str::to_owned);
    let page = LoginPage {
        assets,
        form: form_value(&visit),
        why,
        next,
    };
    let html = page.render().unwrap_or_default();
    (
        status,
        [(header::SET_COOKIE, set(VISIT, &visit, ""))],
        Html(html),
    )
        .into_response()
}

pub(super) async fn show_login(State(shared): Context, headers: HeaderMap) -> Response {
    login_page(&shared.assets, &headers, "", "/", StatusCode::OK)
}

#[derive(Deserialize)]
pub(super) struct Login {
    token: String,
    form: String,
    /// The page that the person asked for.
    #[serde(default)]
    next: String,
}

/// `path` if it leads to a page of this member, else the first page.
fn own_page(path: &str) -> &str {
    let is_plain = path
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_plain && path.starts_with('/') && !path.starts_with("//") {
        path
    } else {
        "/"
    }
}

pub(super) async fn login(
    State(shared): Context,
    headers: HeaderMap,
    Form(given): Form<Login>,
) -> Response {
    let authorizer = shared
        .state
        .authorizer
        .as_ref()
        .filter(|authorizer| authorizer.is_closed());
    let (Some(authorizer), Some(sessions)) = (authorizer, &shared.sessions) else {
        return Redirect::to("/").into_response();
    };
    let token = given.token.trim();
    let begun = async {
        check_form(&headers, VISIT, &given.form)?;
        let row = table::find("GET /")
            .ok_or_else(|| Fault::new(Code::INTERNAL, "the page has no row"))?;
        authorizer
            .admit(row, None, &HeaderMap::new(), Some(token))
            .await?;
        sessions.begin(token).await
    };
    match begun.await {
        Ok(session) => {
            let session = [(header::SET_COOKIE, set(SESSION, &session, ""))];
            (session, Redirect::to(own_page(&given.next))).into_response()
        }
        Err(fault) => login_page(
            &shared.assets,
            &headers,
            &fault.message,
            &given.next,
            status_of(&fault),
        ),
    }
}

#[derive(Deserialize)]
pub(super) struct Logout {
    form: String,
}

pub(super) async fn logout(
    State(shared): Context,
    headers: HeaderMap,
    Form(given): Form<Logout>,
) -> Response {
    match check_form(&headers, SESSION, &given.form) {
        Ok(()) => {
            if let (Some(sessions), Some(session)) = (&shared.sessions, cookie(&headers, SESSION)) {
                sessions.end(session);
            }
            let ended = [(header::SET_COOKIE, set(SESSION, "", "; Max-Age=0"))];
            (ended, Redirect::to("/")).into_response()
        }
        Err(fault) => refuse(status_of(&fault), &fault),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_leads_only_to_pages_of_this_member() {
        assert_eq!(own_page("/nodes?state=Lost"), "/nodes?state=Lost");
        for other in [
            "",
            "https://other.example/",
            "//other.example",
            "/\\other.example",
            "/\t/other.example",
        ] {
            assert_eq!(own_page(other), "/");
        }
    }
}
