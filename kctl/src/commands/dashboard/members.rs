//! The side of `kctl dashboard`'s proxy that faces the cluster: sends a request with the user's
//! credentials to a member that answers.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use axum::response::Response;
use hyper_util::rt::TokioIo;
use kctl_client::{Client, query};
use kctl_net::connection::Io;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::member_state::MemberState;
use kctl_protocol::proto::v1::MemberView;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use super::session::generate_secret;

/// How long a member may be silent, before its answer or within it. Idle event streams carry
/// heartbeats more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

/// Headers that concern one connection only.
const HOP_BY_HOP: [HeaderName; 7] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

pub struct DashboardMembers {
    client: Client,
    credentials: HeaderMap,
    /// URLs of the members' HTTP endpoints. The member that answered last comes first.
    urls: Mutex<Vec<String>>,
}

impl DashboardMembers {
    /// Asks the cluster for its members, and checks that one of them serves the dashboard.
    pub async fn find(client: Client) -> Result<Self, Fault> {
        let mut credentials = client.headers()?;
        // Members derive the CSRF value of their forms from the token, so they need a token even in
        // a cluster without credentials.
        if let Ok(random) = HeaderValue::try_from(format!("Bearer {}", generate_secret())) {
            credentials.entry(header::AUTHORIZATION).or_insert(random);
        }
        let members = Self {
            client,
            credentials,
            urls: Mutex::default(),
        };
        members.refresh().await?;

        let (mut probe, ()) = Request::new(()).into_parts();
        probe.uri = Uri::from_static("/healthz");
        members.try_each(&probe, &Bytes::new()).await?;
        Ok(members)
    }

    fn urls(&self) -> MutexGuard<'_, Vec<String>> {
        self.urls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the next request try `url` first. The other URLs keep their order.
    fn move_to_front(&self, url: &str) {
        let mut urls = self.urls();
        let (front, back): (Vec<_>, Vec<_>) = urls.drain(..).partition(|other| other == url);
        urls.extend(front.into_iter().chain(back));
    }

    async fn refresh(&self) -> Result<(), Fault> {
        let cluster = query::get_cluster(&self.client).await?;
        *self.urls() = list_dashboard_urls(&self.client.context.endpoints, &cluster.members);
        Ok(())
    }

    pub async fn forward(&self, head: &Parts, body: Bytes) -> Result<Response, Fault> {
        let response = self.try_each(head, &body).await;
        let is_failed_read = response.is_err() && head.method != Method::POST;
        // The known members may all have been replaced, so try again with a new list.
        if is_failed_read && self.refresh().await.is_ok() {
            return self.try_each(head, &body).await;
        }
        response
    }

    /// Sends the request to one member after the other, until one answers.
    async fn try_each(&self, head: &Parts, body: &Bytes) -> Result<Response, Fault> {
        let urls = self.urls().clone();
        let mut failures = Vec::new();
        // The last 503 answer. The browser gets it if no other member does better.
        let mut unavailable = None;
        for url in urls {
            let io = match self.client.open(&url).await {
                Ok(io) => io,
                Err(fault) => {
                    failures.push(fault.message);
                    continue;
                }
            };

            // A member may have acted on a form that it received, so only reads are repeated.
            let is_read = head.method != Method::POST;
            match exchange(io, self.request(&url, head, body)).await {
                Ok(response) if is_read && response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                    unavailable = Some(response);
                }
                Ok(response) => {
                    self.move_to_front(&url);
                    return Ok(response);
                }
                Err(why) if is_read => failures.push(format!("{url}: {why}")),
                Err(why) => {
                    return Err(Fault::new(
                        Code::UNREACHABLE,
                        format!("{url} did not answer the form: {why}"),
                    )
                    .hint("it may have taken effect; check with kctl audit before you repeat it"));
                }
            }
        }

        unavailable.ok_or_else(|| {
            Fault::new(
                Code::UNREACHABLE,
                format!("no member serves the dashboard: {}", failures.join("; ")),
            )
            .hint(
                "check that the members run (kctl status), \
                 and that this machine can reach their HTTP port",
            )
        })
    }

    /// The browser's request as the member at `url` gets it.
    fn request(&self, url: &str, head: &Parts, body: &Bytes) -> Request<Body> {
        let mut request = Request::new(Body::from(body.clone()));
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head
            .uri
            .path_and_query()
            .cloned()
            .map(Uri::from)
            .unwrap_or_default();

        let headers = request.headers_mut();
        headers.clone_from(&head.headers);
        // These headers are about the browser's request to the proxy. The referrer may even contain
        // the secret login link.
        let browser_only = [
            header::COOKIE,
            header::ORIGIN,
            header::REFERER,
            header::CONTENT_LENGTH,
            header::EXPECT,
        ];
        for name in HOP_BY_HOP.into_iter().chain(browser_only) {
            headers.remove(name);
        }
        headers.extend(self.credentials.clone());
        // `https://host:7102` splits into `https:`, an empty part, and `host:7102`.
        let host_and_port = url.split('/').nth(2);
        if let Some(Ok(host)) = host_and_port.map(HeaderValue::from_str) {
            headers.insert(header::HOST, host);
        }
        request
    }
}

/// Sends one request. The body of the answer is passed on as it arrives.
async fn exchange(io: Io, request: Request<Body>) -> Result<Response, String> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(io))
        .await
        .map_err(|e| e.to_string())?;
    tokio::spawn(connection);
    let response = timeout(IDLE_TIMEOUT, sender.send_request(request))
        .await
        .map_err(|_| "no answer in time")?;
    let (mut head, body) = response.map_err(|e| e.to_string())?.into_parts();

    for name in HOP_BY_HOP.into_iter().chain([header::SET_COOKIE]) {
        head.headers.remove(name);
    }
    // A machine that loses power closes no connection. Ending the stream makes the page reconnect,
    // to another member.
    let chunks = Body::new(body).into_data_stream().timeout(IDLE_TIMEOUT);
    let chunks = chunks.map(|chunk| chunk.unwrap_or_else(|elapsed| Err(axum::Error::new(elapsed))));
    Ok(Response::from_parts(head, Body::from_stream(chunks)))
}

/// Lists the URLs at which the dashboard may be, the likeliest first.
///
/// An endpoint that is not a member's own address is a load balancer or a forwarded port. It comes
/// first, because the members themselves may be out of reach. kctl assumes that its HTTP port has
/// the same offset from its gRPC port as on the members.
fn list_dashboard_urls(endpoints: &[String], members: &[MemberView]) -> Vec<String> {
    let mut urls = Vec::new();
    if let Some(offset) = members.iter().find_map(http_port_offset) {
        for endpoint in endpoints {
            let is_member = members.iter().any(|member| member.address == *endpoint);
            if !is_member && let Some(url) = shift_port(endpoint, offset) {
                urls.push(url);
            }
        }
    }

    let mut members: Vec<_> = members
        .iter()
        .filter(|member| !member.http.is_empty())
        .collect();
    members.sort_by_key(|member| rank(member));
    urls.extend(members.into_iter().map(|member| member.http.clone()));
    urls
}

/// The leader comes first, unreachable members last.
fn rank(member: &MemberView) -> u8 {
    if member.state == MemberState::Leader {
        0
    } else if member.state == MemberState::Unreachable {
        2
    } else {
        1
    }
}

/// How far a member's HTTP port is above its gRPC port.
fn http_port_offset(member: &MemberView) -> Option<i32> {
    let (_, http_port) = split_off_port(&member.http)?;
    let (_, grpc_port) = split_off_port(&member.address)?;
    Some(http_port - grpc_port)
}

fn shift_port(url: &str, offset: i32) -> Option<String> {
    let (host, port) = split_off_port(url)?;
    let shifted_port = u16::try_from(port + offset).ok()?;
    Some(format!("{host}:{shifted_port}"))
}

/// Splits `https://host:7101` into `https://host` and 7101.
fn split_off_port(url: &str) -> Option<(&str, i32)> {
    let (host, port) = url.trim_end_matches('/').rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_port_comes_before_the_leader_and_the_followers() {
        let member = |host: &str, state: &str| MemberView {
            address: format!("https://{host}:7101"),
            http: format!("https://{host}:7102"),
            state: state.into(),
            ..MemberView::default()
        };
        let members = [
            member("m1", "unreachable"),
            member("m2", "follower"),
            member("m3", "leader"),
        ];
        let member_urls = ["https://m3:7102", "https://m2:7102", "https://m1:7102"];

        assert_eq!(
            list_dashboard_urls(&["https://m1:7101".into()], &members),
            member_urls
        );
        let forwarded = list_dashboard_urls(&["https://127.0.0.1:17101".into()], &members);
        assert_eq!(forwarded[0], "https://127.0.0.1:17102");
        assert_eq!(forwarded[1..], member_urls);
    }
}
