//! Authorizes HTTP requests, and gives browsers a session.
//!
//! Scripts send `Authorization: Bearer TOKEN`. A browser sends a session cookie, which only the
//! dashboard's routes accept. JavaScript cannot read the cookie, and other sites cannot make the
//! browser send it. Every form also has a field `form`, with a CSRF token derived from the cookie.

use askama::Template;
use axum::Form;
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Redirect, Response};
use futures_util::StreamExt as _;
use kctl_net::cookies;
use kctl_protocol::codes::{Class, Code};
use kctl_protocol::fault::Fault;
use serde::Deserialize;

use super::assets::Assets;
use super::cookie::Sessions;
use super::errors::{fault_response, status_of, wants_html};
use super::page::frame;
use super::state::{Context, HandlerState};
use super::viewer::{self, BrowserSession, Viewer, derive_csrf_token};
use crate::access::table::{self, AccessRule};
use crate::access::{Authorizer, Caller, ConnectionPeer, Permit};

/// Holds the session of a person who logged in.
const SESSION_COOKIE: &str = "kctl_session";
/// Holds a random value for the login form, before there is a session.
const LOGIN_COOKIE: &str = "kctl_visit";
const LOGIN_NONCE_BYTES: usize = 16;
/// Nothing else may read or send the cookie.
const COOKIE_ATTRIBUTES: &str = "; Path=/; Secure; HttpOnly; SameSite=Strict";

fn cookie<'a>(headers: &'a HeaderMap, name: &'a str) -> Option<&'a str> {
    cookies::find_all(headers, name).next()
}

/// The access token that the person logged in with, which is encrypted in the session cookie.
fn session_token(shared: &HandlerState, headers: &HeaderMap) -> Option<String> {
    shared
        .sessions
        .as_ref()?
        .token(cookie(headers, SESSION_COOKIE)?)
}

/// Checks that a form's CSRF token was derived from the named cookie.
fn check_csrf_token(headers: &HeaderMap, cookie_name: &str, given: &str) -> Result<(), Fault> {
    let expected = cookie(headers, cookie_name).map(derive_csrf_token);
    // Without the cookie, the expected token is empty, which the check always rejects.
    viewer::check_csrf_token(&expected.unwrap_or_default(), given)
}

/// The middleware that authorizes a request, and attaches its [`Caller`] and [`Viewer`].
pub(super) async fn admit(State(shared): Context, mut request: Request, next: Next) -> Response {
    let Some(authorizer) = &shared.state.authorizer else {
        // Without an authorizer, requests need no credentials.
        return next.run(request).await;
    };
    let Some(path) = request.extensions().get::<MatchedPath>() else {
        // No route matched, so the fallback answers with 404.
        return next.run(request).await;
    };

    let Some(rule) = find_rule(request.method(), path.as_str()) else {
        return fault_response(
            StatusCode::FORBIDDEN,
            &Fault::new(Code::NOT_ALLOWED, "this path is closed to all callers"),
        );
    };

    let peer = request.extensions().get::<ConnectionPeer>().cloned();
    // Only the dashboard's routes accept the cookie.
    let token = if rule.browsers {
        session_token(&shared, request.headers())
    } else {
        None
    };
    let headers = request.headers();
    let (caller, permit) = match authorizer
        .admit(rule, peer.as_ref(), headers, token.as_deref())
        .await
    {
        Ok(admission) => admission,
        Err(fault) => return reject(&shared, &request, rule, token.as_deref(), &fault),
    };

    if rule.browsers {
        let viewer = identify_viewer(&caller, request.headers(), token.as_deref());
        request.extensions_mut().insert(viewer);
    }
    request.extensions_mut().insert(caller.clone());
    let response = next.run(request).await;

    match permit {
        Some(permit) if is_event_stream(&response) => {
            end_on_revocation(response, authorizer.clone(), caller, permit)
        }
        _ => response,
    }
}

/// Describes the caller for the dashboard's pages. `token` comes from the session cookie.
fn identify_viewer(caller: &Caller, headers: &HeaderMap, token: Option<&str>) -> Viewer {
    let session = match (cookie(headers, SESSION_COOKIE), token) {
        (Some(cookie), Some(token)) => Some(BrowserSession { cookie, token }),
        _ => None,
    };
    Viewer::new(caller, headers, session)
}

fn is_event_stream(response: &Response) -> bool {
    response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|content_type| content_type == "text/event-stream")
}

/// Finds the rule that says who may call a route.
fn find_rule(method: &Method, route: &str) -> Option<&'static AccessRule> {
    let method = if method == Method::HEAD {
        &Method::GET
    } else {
        method
    };
    // An HTTP method without a rule falls back to the rule for `GET`. So a caller who may read the
    // route reaches the router, and gets its 405.
    table::find(&format!("{method} {route}")).or_else(|| table::find(&format!("GET {route}")))
}

/// Ends an event stream when the caller's token is revoked.
fn end_on_revocation(
    response: Response,
    authorizer: Authorizer,
    caller: Caller,
    permit: Permit,
) -> Response {
    let revoked = Box::pin(async move { authorizer.wait_for_revocation(&caller).await });
    response.map(|body| {
        let pieces = body.into_data_stream().take_until(revoked);
        Body::from_stream(pieces.map(move |piece| {
            // The permit counts as one running request of the caller. The closure holds it for as
            // long as the stream lives.
            let _permit = &permit;
            piece
        }))
    })
}

/// Responds to a rejected request: a browser gets the login form or an error page, a script JSON.
fn reject(
    shared: &HandlerState,
    request: &Request,
    rule: &AccessRule,
    token: Option<&str>,
    fault: &Fault,
) -> Response {
    let headers = request.headers();
    let is_browser = rule.browsers && wants_html(headers);
    // The start page offers the login form even to a client that does not ask for HTML.
    let can_show_login = is_browser || rule.endpoint == "GET /";
    let needs_login = fault.code.class() == Class::Unauthenticated
        && !headers.contains_key(header::AUTHORIZATION);

    if can_show_login && needs_login {
        // The form says why a session no longer works: its token was rejected, or it has ended.
        let error = match (token, cookie(headers, SESSION_COOKIE)) {
            (Some(_), _) => fault.message.as_str(),
            (None, Some(_)) => "your session has ended",
            (None, None) => "",
        };
        let next = request
            .uri()
            .path_and_query()
            .map_or("/", |path| path.as_str());
        login_page(
            &shared.assets,
            headers,
            error,
            next,
            StatusCode::UNAUTHORIZED,
        )
    } else if is_browser {
        frame::error_page(shared, fault)
    } else {
        fault_response(status_of(fault), fault)
    }
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    assets: &'a Assets,
    csrf_token: String,
    error: &'a str,
    next: &'a str,
}

fn set_cookie_value(name: &str, value: &str, extra_attributes: &str) -> HeaderValue {
    HeaderValue::from_str(&format!(
        "{name}={value}{COOKIE_ATTRIBUTES}{extra_attributes}"
    ))
    .unwrap_or_else(|_| HeaderValue::from_static(""))
}

/// Renders the login form. `next` is the page to open afterwards, and `error` may be empty.
fn login_page(
    assets: &Assets,
    headers: &HeaderMap,
    error: &str,
    next: &str,
    status: StatusCode,
) -> Response {
    // Keep the nonce, so that a login form in another tab stays valid.
    let existing_nonce =
        cookie(headers, LOGIN_COOKIE).filter(|hex| hex.len() == 2 * LOGIN_NONCE_BYTES);
    let nonce = existing_nonce.map_or_else(
        || hex::encode(rand::random::<[u8; LOGIN_NONCE_BYTES]>()),
        str::to_owned,
    );
    let page = LoginPage {
        assets,
        csrf_token: derive_csrf_token(&nonce),
        error,
        next,
    };
    let html = page.render().unwrap_or_default();
    let cookie = set_cookie_value(LOGIN_COOKIE, &nonce, "");
    (status, [(header::SET_COOKIE, cookie)], Html(html)).into_response()
}

pub(super) async fn show_login(State(shared): Context, headers: HeaderMap) -> Response {
    let no_error = "";
    login_page(&shared.assets, &headers, no_error, "/", StatusCode::OK)
}

#[derive(Deserialize)]
pub(super) struct Login {
    token: String,
    /// The CSRF token.
    form: String,
    /// The page that the person asked for.
    #[serde(default)]
    next: String,
}

/// `path` if it leads to a page of this member, else the overview. This prevents an open redirect.
fn safe_redirect(path: &str) -> &str {
    let is_plain = path
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_plain && path.starts_with('/') && !path.starts_with("//") {
        path
    } else {
        "/"
    }
}

/// `POST /login`: exchanges a token for a session cookie, or shows the form again with the error.
pub(super) async fn login(
    State(shared): Context,
    headers: HeaderMap,
    Form(fields): Form<Login>,
) -> Response {
    let authorizer = shared
        .state
        .authorizer
        .as_ref()
        .filter(|authorizer| authorizer.requires_credentials());
    let (Some(authorizer), Some(sessions)) = (authorizer, &shared.sessions) else {
        // This cluster needs no login.
        return Redirect::to("/").into_response();
    };

    match begin_session(authorizer, sessions, &headers, &fields).await {
        Ok(session) => {
            let cookie = set_cookie_value(SESSION_COOKIE, &session, "");
            let redirect = Redirect::to(safe_redirect(&fields.next));
            ([(header::SET_COOKIE, cookie)], redirect).into_response()
        }
        Err(fault) => login_page(
            &shared.assets,
            &headers,
            &fault.message,
            &fields.next,
            status_of(&fault),
        ),
    }
}

/// Checks the login form, and returns the value of the new session's cookie.
async fn begin_session(
    authorizer: &Authorizer,
    sessions: &Sessions,
    headers: &HeaderMap,
    fields: &Login,
) -> Result<String, Fault> {
    check_csrf_token(headers, LOGIN_COOKIE, &fields.form)?;
    let token = fields.token.trim();
    // A token may log in if it may read the overview.
    let rule =
        table::find("GET /").ok_or_else(|| Fault::new(Code::INTERNAL, "the page has no row"))?;
    // Pass no peer and no headers, so that only the form's token can authorize the login.
    authorizer
        .admit(rule, None, &HeaderMap::new(), Some(token))
        .await?;
    sessions.begin(token).await
}

#[derive(Deserialize)]
pub(super) struct Logout {
    /// The CSRF token.
    form: String,
}

pub(super) async fn logout(
    State(shared): Context,
    headers: HeaderMap,
    Form(fields): Form<Logout>,
) -> Response {
    if let Err(fault) = check_csrf_token(&headers, SESSION_COOKIE, &fields.form) {
        return fault_response(status_of(&fault), &fault);
    }

    if let Some(sessions) = &shared.sessions
        && let Some(session) = cookie(&headers, SESSION_COOKIE)
    {
        sessions.end(session);
    }
    let expired_cookie = set_cookie_value(SESSION_COOKIE, "", "; Max-Age=0");
    ([(header::SET_COOKIE, expired_cookie)], Redirect::to("/")).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_leads_only_to_pages_of_this_member() {
        assert_eq!(safe_redirect("/nodes?state=Lost"), "/nodes?state=Lost");
        for other in [
            "",
            "https://other.example/",
            "//other.example",
            "/\\other.example",
            "/\t/other.example",
        ] {
            assert_eq!(safe_redirect(other), "/");
        }
    }
}
