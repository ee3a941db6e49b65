//! The middleware in front of every gRPC service.
//!
//! It authorizes each request, then forwards it to the leader or runs the local handler. A streamed
//! response ends early if the caller's token is revoked. A [`Permit`] counts the request against
//! its caller's limit of concurrent requests, until the response has ended.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::Frame;
use kctl_protocol::codec::chunks_of;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

use super::acceptor::ConnectionPeer;
use super::authorizer::{Authorizer, MAX_ANONYMOUS_MESSAGE, Permit};
use super::forward::{self, Forwarder};
use super::request_limits::{HEADER_BYTES, limit_messages};
use super::table;
use super::{Caller, Privilege};
use crate::http::find_input;

/// The size of the pieces that [`split_into_pieces`] makes.
const SESSION_PIECE_BYTES: usize = 256;

/// Wraps a service with authorization. Its handlers get the caller from [`super::caller`].
#[derive(Clone, Debug)]
pub struct AuthorizedService<S> {
    pub service: S,
    /// Shared, like the forwarder, because the router clones this service for each request.
    pub authorizer: Arc<Authorizer>,
    pub forwarder: Arc<Forwarder>,
}

impl<S: NamedService> NamedService for AuthorizedService<S> {
    const NAME: &'static str = S::NAME;
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl<S> Service<Request<Body>> for AuthorizedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        Box::pin(self.clone().handle(request))
    }
}

impl<S> AuthorizedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    async fn handle(mut self, request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let Some(rule) = table::find(request.uri().path().trim_start_matches('/')) else {
            let unlisted = Fault::new(Code::NOT_ALLOWED, "the control plane offers no such method");
            return Ok(unlisted.to_status(None).into_http());
        };
        let peer = request.extensions().get::<ConnectionPeer>();
        let headers = request.headers();
        // A gRPC call has its token only in the headers.
        let fallback_token = None;
        let (caller, permit) = match self
            .authorizer
            .admit(rule, peer, headers, fallback_token)
            .await
        {
            Ok(admitted) => admitted,
            Err(fault) => return Ok(fault.to_status(None).into_http()),
        };
        let request = if caller.privilege == Privilege::Anonymous {
            request.map(limit_to_anonymous_size)
        } else {
            request
        };

        if let Some(leader) = self.forwarder.target(rule, &caller, request.headers()) {
            return self.forward(leader, request, caller, permit).await;
        }
        // There is no permit if the cluster needs no credentials, and so no token to watch.
        if permit.is_none() {
            return self.serve(request, caller).await;
        }
        let response = self.serve(request, caller.clone()).await?;
        let authorizer = self.authorizer;
        Ok(make_revocable(
            response,
            async move { authorizer.wait_for_revocation(&caller).await },
            permit,
        ))
    }

    /// Runs the handler for its caller. If it answers `NOT_LEADER`, adds where the leader is.
    async fn serve(
        &mut self,
        request: Request<Body>,
        caller: Caller,
    ) -> Result<Response<Body>, Infallible> {
        // Small frames save memory in the thousands of streams that agents keep open.
        let is_agent_session = request.uri().path().ends_with("/Session");
        let request = if is_agent_session {
            request.map(split_into_pieces)
        } else if let Some(input) = find_input(request.uri().path()) {
            request.map(|body| limit_messages(body, input))
        } else {
            request
        };
        let response = caller.scope(self.service.call(request)).await?;
        Ok(self.add_leader_url(response))
    }

    /// Adds the leader's URL to a `NOT_LEADER` response, and leaves any other unchanged.
    fn add_leader_url(&self, response: Response<Body>) -> Response<Body> {
        let Some(status) = Status::from_header_map(response.headers()) else {
            return response;
        };
        let (fault, _) = Fault::from_status(&status);
        if fault.code != Code::NOT_LEADER {
            return response;
        }
        let leader_url = self.forwarder.consensus.leader_url();
        fault.to_status(leader_url.as_deref()).into_http()
    }

    /// Forwards the request. If the leader is unreachable, the local handler answers: it names the
    /// leader, or serves an artifact itself.
    async fn forward(
        mut self,
        leader: String,
        request: Request<Body>,
        caller: Caller,
        permit: Option<Permit>,
    ) -> Result<Response<Body>, Infallible> {
        let response = match self.forwarder.connect(&leader).await {
            Some(channel) => forward::send_to_leader(channel, request).await,
            None => self.serve(request, caller.clone()).await?,
        };

        let Self {
            authorizer,
            forwarder,
            ..
        } = self;
        let interruption = async move {
            let revoked = forwarder
                .shutdown
                .run_until_cancelled(authorizer.wait_for_revocation(&caller))
                .await;
            revoked
                .unwrap_or_else(|| Fault::new(Code::SHUTTING_DOWN, "this member is shutting down"))
        };
        Ok(make_revocable(response, interruption, permit))
    }
}

/// tonic limits messages for a whole service. That is not enough for the service of agents, which
/// takes large messages but also has methods that need no credentials.
fn limit_to_anonymous_size(body: Body) -> Body {
    let limited = Limited::new(body, HEADER_BYTES + MAX_ANONYMOUS_MESSAGE);
    Body::new(limited.map_err(|error| match error.downcast::<Status>() {
        Ok(status) => *status,
        Err(_too_long) => Status::out_of_range(format!(
            "the message is too large: without credentials, the limit is {MAX_ANONYMOUS_MESSAGE} bytes"
        )),
    }))
}

/// Ends the response with the fault that `interruption` yields. Holds `permit` while the body
/// lives.
fn make_revocable(
    response: Response<Body>,
    interruption: impl Future<Output = Fault> + Send + 'static,
    permit: Option<Permit>,
) -> Response<Body> {
    response.map(|body| {
        Body::new(RevocableBody {
            body,
            interruption: Some(Box::pin(interruption)),
            _permit: permit,
        })
    })
}

/// The body of an answer. It ends early if the caller's token is revoked, or the member that
/// forwards it shuts down.
struct RevocableBody {
    body: Body,
    /// `None` once the body has ended early.
    interruption: Option<Pin<Box<dyn Future<Output = Fault> + Send>>>,
    _permit: Option<Permit>,
}

impl hyper::body::Body for RevocableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(interruption) = &mut self.interruption else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(fault) = interruption.as_mut().poll(cx) {
            // gRPC ends a stream with its status in the trailers.
            self.interruption = None;
            let status = fault.to_status(None);
            let mut trailers = http::HeaderMap::new();
            status.add_header(&mut trailers)?;
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.interruption.is_none() || self.body.is_end_stream()
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        self.body.size_hint()
    }
}

/// Splits the stream of an agent into small frames, to keep tonic's receive buffer small.
///
/// When a message begins, tonic reserves its whole size in addition to the bytes that have arrived.
/// A message that arrives in one frame would thus take twice its size. See also
/// [`kctl_protocol::codec::ShrinkingDecoder`].
fn split_into_pieces(body: Body) -> Body {
    let split = |data| {
        stream::iter(
            chunks_of(SESSION_PIECE_BYTES, data)
                .map(Frame::data)
                .map(Ok::<_, Status>),
        )
    };
    Body::new(StreamBody::new(
        body.into_data_stream().map_ok(split).try_flatten(),
    ))
}
