//! Authorizes HTTP requests, and gives browsers a session.
//!
//! Scripts send `Authorization: Bearer TOKEN`. A browser sends a cookie, which counts only for the dashboard's routes. Scripts of
//! the page cannot read it, and other sites cannot make the browser send it. Every form carries a value derived from it.

use std::sync::Arc;

use askama::Template;
use axum::Form;
use axum::body::Body;
use axum::extract::{MatchedPath, Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Redirect, Response};
use futures_util::StreamExt as _;
use kctl_shared::codes::{Class, Code};
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use serde::Deserialize;

use super::assets::Assets;
use super::{Context, HandlerState, refuse};
use crate::access::{Caller, ConnectionPeer, Privilege, table};
use crate::state::access::Role;

/// Holds the session of a person who logged in.
const SESSION: &str = "kctl_session";
/// Holds a random value for the login form, before there is a session.
const VISIT: &str = "kctl_visit";
/// Nothing else may read or send the cookie.
const ATTRIBUTES: &str = "; Path=/; Secure; HttpOnly; SameSite=Strict";

/// What a page shows and offers to the person who looks at it.
#[derive(Clone, Debug, Default)]
pub(super) struct Viewer {
    /// Empty in a cluster that needs no login.
    pub name: String,
    /// The value that forms have to carry.
    pub form: String,
    /// May change operations.
    pub operates: bool,
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = all.flat_map(|value| value.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// The token behind the browser's session.
fn token(shared: &HandlerState, headers: &HeaderMap) -> Option<String> {
    shared.sessions.as_ref()?.token(cookie(headers, SESSION)?)
}

/// The value for forms of a browser that has this cookie.
fn form_value(cookie: &str) -> String {
    Digest::of(format!("kctl form {cookie}").as_bytes()).hex()
}

fn check_form(headers: &HeaderMap, name: &str, value: &str) -> Result<(), Fault> {
    match cookie(headers, name) {
        Some(cookie) if form_value(cookie) == value => Ok(()),
        _ => Err(Fault::new(Code::FORM_OUTDATED, "this form does not belong to your session")
            .hint("open the dashboard again, and repeat the action there")),
    }
}

pub(super) async fn admit(
    State(shared): State<Arc<HandlerState>>,
    mut request: Request,
    next: Next,
) -> Response {
    let (Some(authorizer), Some(path)) =
        (&shared.state.authorizer, request.extensions().get::<MatchedPath>())
    else {
        return next.run(request).await;
    };

    let method = if request.method() == Method::HEAD { &Method::GET } else { request.method() };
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

    match authorizer.admit(row, peer.as_ref(), request.headers(), token.as_deref()) {
        Ok((caller, permit)) => {
            let operates = matches!(caller.right, Privilege::Person { role, .. } if role >= Role::Operator);
            let session =
                session.filter(|_| !has_header).filter(|_| matches!(caller.right, Privilege::Person { .. }));
            if let Some(session) = session {
                let viewer = Viewer { name: caller.name.clone(), form: form_value(&session), operates };
                request.extensions_mut().insert(viewer);
            }
            request.extensions_mut().insert(caller.clone());
            let response = next.run(request).await;

            if row.what != "GET /events" || permit.is_none() {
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
            let is_page = row.what == "GET /" && !has_header;
            if is_page && fault.code.class() == Class::Unauthenticated {
                let why = match (token, session) {
                    (Some(_), _) => fault.message,
                    (None, Some(_)) => "your session has ended".into(),
                    (None, None) => String::new(),
                };
                return login_page(&shared.assets, request.headers(), &why, StatusCode::UNAUTHORIZED);
            }
            refuse(status_of(&fault), &fault)
        }
    }
}

fn status_of(fault: &Fault) -> StatusCode {
    match fault.code.class() {
        Class::Unauthenticated => StatusCode::UNAUTHORIZED,
        Class::Denied => StatusCode::FORBIDDEN,
        Class::Exhausted => StatusCode::TOO_MANY_REQUESTS,
        Class::NotFound => StatusCode::NOT_FOUND,
        Class::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Class::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        Class::General | Class::Conflict => StatusCode::CONFLICT,
    }
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    assets: &'a Assets,
    form: String,
    why: &'a str,
}

fn set(name: &str, value: &str, more: &str) -> HeaderValue {
    HeaderValue::from_str(&format!("{name}={value}{ATTRIBUTES}{more}"))
        .unwrap_or_else(|_| HeaderValue::from_static(""))
}

fn login_page(assets: &Assets, headers: &HeaderMap, why: &str, status: StatusCode) -> Response {
    let known = cookie(headers, VISIT).filter(|value| value.len() == 32);
    let visit = known.map_or_else(|| hex::encode(rand::random::<[u8; 16]>()), str::to_owned);
    let page = LoginPage { assets, form: form_value(&visit), why };
    let html = page.render().unwrap_or_default();
    (status, [(header::SET_COOKIE, set(VISIT, &visit, ""))], Html(html)).into_response()
}

pub(super) async fn show_login(State(shared): Context, headers: HeaderMap) -> Response {
    login_page(&shared.assets, &headers, "", StatusCode::OK)
}

#[derive(Deserialize)]
pub(super) struct Login {
    token: String,
    form: String,
}

pub(super) async fn login(State(shared): Context, headers: HeaderMap, Form(given): Form<Login>) -> Response {
    let authorizer = shared.state.authorizer.as_ref().filter(|authorizer| authorizer.is_closed());
    let (Some(authorizer), Some(sessions)) = (authorizer, &shared.sessions) else {
        return Redirect::to("/").into_response();
    };
    let token = given.token.trim();
    let checked = check_form(&headers, VISIT, &given.form).and_then(|()| {
        let row = table::find("GET /").ok_or_else(|| Fault::new(Code::INTERNAL, "the page has no row"))?;
        authorizer.admit(row, None, &HeaderMap::new(), Some(token)).map(drop)
    });
    let begun = async {
        checked?;
        sessions.begin(token).await
    };
    match begun.await {
        Ok(session) => {
            let session = [(header::SET_COOKIE, set(SESSION, &session, ""))];
            (session, Redirect::to("/")).into_response()
        }
        Err(fault) => login_page(&shared.assets, &headers, &fault.message, status_of(&fault)),
    }
}

#[derive(Deserialize)]
pub(super) struct InterventionForm {
    form: String,
    #[serde(default)]
    reason: String,
}

pub(super) async fn logout(
    State(shared): Context,
    headers: HeaderMap,
    Form(given): Form<InterventionForm>,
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

/// A button of an operation: the same as `kctl operation VERB`.
pub(super) async fn intervene(
    State(shared): Context,
    Path((operation, verb)): Path<(String, String)>,
    caller: Option<axum::Extension<Caller>>,
    headers: HeaderMap,
    Form(given): Form<InterventionForm>,
) -> Response {
    let done = async {
        check_form(&headers, SESSION, &given.form)?;
        let token = token(&shared, &headers).unwrap_or_default();
        let name = caller.map(|caller| caller.0.name).unwrap_or_default();
        tracing::info!(%operation, %verb, %name, "asked for on the dashboard");
        (shared.state.intervene)(InterventionCall { token, operation, verb, reason: given.reason }).await
    };
    match done.await {
        Ok(()) => Redirect::to("/").into_response(),
        Err(fault) => refuse(status_of(&fault), &fault),
    }
}

/// A person's decision about an operation.
#[derive(Debug)]
pub struct InterventionCall {
    pub token: String,
    pub operation: String,
    pub verb: String,
    pub reason: String,
}
