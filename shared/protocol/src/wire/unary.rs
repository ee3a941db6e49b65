//! Lets all unary RPCs share one compiled copy of tonic's client and server.
//!
//! tonic is generic over the messages, so each RPC would compile it again. The generated code calls
//! [`call`] and [`serve`] instead. They give tonic an [`AnyMessage`] to send, and decode the bytes
//! that it has received.

use bytes::{Buf as _, Bytes};
use prost::{EncodeError, Message};
use tonic::client::GrpcService;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Body, BoxFuture, StdError, http};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status, client, server};

use crate::codec::{decode, settings};

/// Sends `request` to the method at `path`.
pub(crate) async fn call<Connection, Reply>(
    client: &mut client::Grpc<Connection>,
    request: Request<impl Message + 'static>,
    path: http::uri::PathAndQuery,
    codec: UnaryCodec,
) -> Result<Response<Reply>, Status>
where
    Connection: GrpcService<tonic::body::Body>,
    Connection::ResponseBody: Send + 'static,
    <Connection::ResponseBody as Body>::Error: Into<StdError>,
    Reply: Message + Default,
{
    let request = request.map(AnyMessage::new);
    let response = client.unary(request, path, codec).await?;
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

/// Answers `request` with the reply of `method`.
pub(crate) fn serve<Method, Argument, RequestBody>(
    server: &mut server::Grpc<UnaryCodec>,
    mut method: Method,
    request: http::Request<RequestBody>,
) -> impl Future<Output = http::Response<tonic::body::Body>> + Send
where
    Method: UnaryService<Argument> + Send + 'static,
    Method::Response: Message,
    Method::Future: Send,
    Argument: Message + Default + 'static,
    RequestBody: Body + Send + 'static,
    RequestBody::Error: Into<StdError> + Send,
{
    let method = AnyMethod(Box::new(move |request| {
        let pending_reply = decode_request(request).map(|request| method.call(request));
        Box::pin(async move {
            let reply = pending_reply?.await?;
            Ok(reply.map(AnyMessage::new))
        })
    }));
    server.unary(method, request)
}

fn decode_request<T: Message + Default>(request: Request<Bytes>) -> Result<Request<T>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(bytes)?))
}

type PendingReply = BoxFuture<Response<AnyMessage>, Status>;

/// A method of a service, without the types of its messages.
struct AnyMethod(Box<dyn FnMut(Request<Bytes>) -> PendingReply + Send>);

impl UnaryService<Bytes> for AnyMethod {
    type Response = AnyMessage;
    type Future = PendingReply;

    fn call(&mut self, request: Request<Bytes>) -> PendingReply {
        (self.0)(request)
    }
}

type WriteMessage = dyn Fn(&mut EncodeBuf<'_>) -> Result<(), EncodeError> + Send + Sync;

/// A message of any type, as a function that encodes it.
pub(crate) struct AnyMessage(Box<WriteMessage>);

impl AnyMessage {
    fn new(message: impl Message + 'static) -> Self {
        Self(Box::new(move |buffer| message.encode(buffer)))
    }
}

pub(crate) struct UnaryCodec;

impl Codec for UnaryCodec {
    type Encode = AnyMessage;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UnaryCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: AnyMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let AnyMessage(write) = message;
        write(buffer).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

impl Decoder for UnaryCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}
