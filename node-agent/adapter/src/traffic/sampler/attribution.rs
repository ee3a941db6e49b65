//! Finds the routes of the requests in the access log and in the error log.

use kctl_kong::logs::entry;
use kctl_log_format::{LoggedFields, Response, split_request_line};
use kctl_protocol::routes::RouteKey;
use kctl_router::route_table::{LoggedRequest, MethodSource};

use crate::traffic::routes::Routes;

/// The route of a response in the access log.
///
/// Kong's Admin API may log to the same file. If the path looks like one of that API, such as
/// `/plugins/1`, then `admin_segment` is its first segment. Such a response counts only if a
/// route's path has that segment too, so a catch-all route like `/` does not get it.
pub(super) fn find_route_of_response(
    response: &Response<'_>,
    fields: LoggedFields,
    admin_segment: Option<&str>,
    routes: &mut Routes,
) -> Option<RouteKey> {
    let target = response.target?;
    if let Some(segment) = admin_segment
        && !routes.names_segment(target, segment)
    {
        return None;
    }
    routes.find_for_request(&LoggedRequest {
        method: response.method,
        method_source: if fields.request_line {
            MethodSource::RequestLine
        } else {
            MethodSource::Variable
        },
        host: response.host,
        target,
        status: Some(response.status),
    })
}

/// The route of the request in an entry of the error log. It uses only the `fields` that the access
/// log has too, so that both logs give the same route.
pub(super) fn find_route_of_entry(
    entry: &entry::ErrorLogEntry<'_>,
    fields: Option<LoggedFields>,
    routes: &mut Routes,
) -> Option<RouteKey> {
    let (request, host) = parse_context(entry.context)?;
    let (method, target) = split_request_line(request.as_bytes())?;
    let mut request = LoggedRequest {
        method: Some(method),
        method_source: MethodSource::RequestLine,
        host: host.map(str::as_bytes),
        target,
        // The entry has no status. This is the usual answer after an upstream's failure.
        status: Some(502),
    };
    // An access log without paths gives no routes to agree with.
    if let Some(fields) = fields
        && fields.path
    {
        // After an upstream's failure, nginx redirects to its error page. That turns
        // `$request_method` into GET, except for HEAD.
        let shows_method = fields.request_line || (fields.method && method == b"HEAD");
        if !shows_method {
            request.method = None;
        }
        if !fields.host {
            request.host = None;
        }
    }
    routes.find_for_request(&request)
}

/// The request line and the header `Host` in the context of an entry of the error log:
///
/// ```text
/// …, server: kong, request: "GET /pay HTTP/1.1", upstream: "http://…", host: "a.example"
/// ```
fn parse_context(context: &str) -> Option<(&str, Option<&str>)> {
    let (_, rest) = context.split_once(", request: \"")?;
    let (request, rest) = rest.split_once('"')?;
    let host = rest
        .split_once(", host: \"")
        .and_then(|(_, rest)| rest.split('"').next());
    Some((request, host))
}
