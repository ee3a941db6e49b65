//! The side of `kctl dashboard`'s proxy that faces the browser: decides which requests reach a
//! member. They get the user's credentials there, so other users and other sites must be kept out.

use std::sync::Arc;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use tokio::net::TcpListener;

use super::members::DashboardMembers;
use super::peer::LocalPeer;
use super::session::{DashboardSession, LOGIN_PATH, Login};

/// The largest form to forward. Members accept less.
const MAX_FORM_BYTES: usize = 1 << 20;
const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";

struct Proxy {
    session: DashboardSession,
    members: DashboardMembers,
}

/// An answer of the proxy itself.
struct Rejection(StatusCode, Fault);

impl Rejection {
    fn new(status: StatusCode, code: Code, message: &str, hint: &str) -> Self {
        Self(status, Fault::new(code, message).hint(hint))
    }

    fn logged_out(message: &str, hint: &str) -> Self {
        Self::new(
            StatusCode::FORBIDDEN,
            Code::CREDENTIALS_REQUIRED,
            message,
            hint,
        )
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let Self(status, fault) = self;
        let headers = [
            (header::CACHE_CONTROL, "no-store"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        let body = format!(
            "✖ {}\n\n  {}\n\n  {}\n",
            fault.message, fault.hint, fault.code
        );
        (status, headers, body).into_response()
    }
}

pub(crate) async fn serve(
    listener: TcpListener,
    session: DashboardSession,
    members: DashboardMembers,
) -> std::io::Result<()> {
    let router = Router::new()
        .fallback(handle_request)
        .with_state(Arc::new(Proxy { session, members }));
    axum::serve(
        listener,
        router.into_make_service_with_connect_info::<LocalPeer>(),
    )
    .await
}

async fn handle_request(
    State(proxy): State<Arc<Proxy>>,
    ConnectInfo(peer): ConnectInfo<LocalPeer>,
    request: Request,
) -> Result<Response, Rejection> {
    let (head, body) = request.into_parts();
    let host = require_loopback_host(&head.headers)?;
    let is_logged_in = proxy.session.is_logged_in(&head.headers, peer);
    if head.method == Method::GET
        && let Some(secret) = head.uri.path().strip_prefix(LOGIN_PATH)
    {
        if is_logged_in {
            return Ok(Redirect::to("/").into_response());
        }
        return log_in(&proxy.session, secret, peer);
    }
    if !is_logged_in {
        return Err(Rejection::logged_out(
            "this browser is not logged in",
            "Open the link that `kctl dashboard` printed, or run it again for a new link.",
        ));
    }
    check_method(&head, host)?;

    let body = to_bytes(body, MAX_FORM_BYTES).await.map_err(|e| {
        let message = format!("cannot read the form: {e}");
        Rejection::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            Code::IO,
            &message,
            "Go back and shorten its text.",
        )
    })?;
    proxy
        .members
        .forward(&head, body)
        .await
        .map_err(|fault| Rejection(StatusCode::BAD_GATEWAY, fault))
}

fn log_in(
    session: &DashboardSession,
    secret: &str,
    peer: LocalPeer,
) -> Result<Response, Rejection> {
    match session.log_in(secret, peer) {
        Login::Accepted(cookie) => {
            Ok(([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response())
        }
        Login::Used => Err(Rejection::logged_out(
            "this link has already logged in another browser",
            "Stop `kctl dashboard` with Ctrl-C, which logs that browser out. \
             Run it again for a new link.",
        )),
        Login::Unknown => Err(Rejection::logged_out(
            "this link is incomplete, or belongs to an earlier run of `kctl dashboard`",
            "Open the link that the running `kctl dashboard` printed.",
        )),
    }
}

fn header_text(headers: &HeaderMap, name: impl header::AsHeaderName) -> Option<&str> {
    headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}

/// The `Host` header, unless it names a site that points its own domain at loopback (DNS
/// rebinding). Any port is accepted, because ssh may forward another one.
fn require_loopback_host(headers: &HeaderMap) -> Result<&str, Rejection> {
    header_text(headers, header::HOST)
        .filter(|host| is_loopback(host))
        .ok_or_else(|| {
            Rejection::new(
                StatusCode::FORBIDDEN,
                Code::HOST_NOT_ALLOWED,
                "`kctl dashboard` serves only 127.0.0.1 and localhost",
                "Open the link as kctl printed it.",
            )
        })
}

fn is_loopback(host: &str) -> bool {
    // An `Authority` may have a user name, but a `Host` header may not.
    !host.contains('@')
        && host
            .parse::<Authority>()
            .is_ok_and(|authority| matches!(authority.host(), "127.0.0.1" | "localhost" | "[::1]"))
}

/// Accepts reads, and forms that the dashboard's own pages send.
fn check_method(head: &Parts, host: &str) -> Result<(), Rejection> {
    if matches!(head.method, Method::GET | Method::HEAD) {
        return Ok(());
    }

    if !is_dashboard_form(head) {
        return Err(Rejection::new(
            StatusCode::METHOD_NOT_ALLOWED,
            Code::METHOD_NOT_ALLOWED,
            "`kctl dashboard` passes on only reads and the dashboard's forms",
            "Use kctl, or call a member's API with a token.",
        ));
    }

    if !is_same_origin(&head.headers, host) {
        return Err(Rejection::new(
            StatusCode::FORBIDDEN,
            Code::FORM_OUTDATED,
            "the browser does not confirm that this form came from the dashboard",
            "Open the dashboard in a current browser, and repeat the action there.",
        ));
    }
    Ok(())
}

/// Whether the request posts an HTML form to a page of the dashboard, and not to the members' API.
fn is_dashboard_form(head: &Parts) -> bool {
    let first_segment = head.uri.path().trim_start_matches('/').split('/').next();
    if head.method != Method::POST || first_segment == Some("api") {
        return false;
    }
    header_text(&head.headers, header::CONTENT_TYPE)
        .is_some_and(|kind| kind.starts_with(FORM_CONTENT_TYPE))
}

/// Whether a page of this proxy has sent the request. The cookie does not prove that: browsers also
/// send it with a form from another port of this machine.
fn is_same_origin(headers: &HeaderMap, host: &str) -> bool {
    if let Some(site) = header_text(headers, "sec-fetch-site") {
        return site == "same-origin";
    }
    // `Origin` is only the fallback, because the members' referrer policy makes browsers send
    // `Origin: null` even for the dashboard's own forms. Another site can cause `null` too, so it
    // is rejected, and the user is asked for a current browser.
    match header_text(headers, header::ORIGIN) {
        Some(origin) => origin == format!("http://{host}"),
        // Browsers send `Origin` with a POST, so this is a program that has the session's cookie.
        None => true,
    }
}
