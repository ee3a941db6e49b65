//! Sends a request to a member as its administrator, and waits for the answer.

use bytes::{Buf as _, BufMut as _};
use kctl_net::network::{Dialer, Timeouts};
use kctl_protocol::fault::Fault;
use kctl_stand_in::dev::access::load_admin_credentials;
use kctl_tests::Cluster;
use kctl_tests::wait::deadline;
use kctl_tests::web::read_admin_token;
use prost::Message as _;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::runtime::Runtime;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;

#[derive(Debug)]
pub enum Answer {
    /// With the body, if that is JSON.
    Success(Value),
    Rejection(Fault),
    /// An HTTP status without a code of kctl.
    HttpError(u16),
    Missing(String),
}

pub struct Member {
    runtime: Runtime,
    dialer: Dialer,
    channel: Channel,
    http: String,
    authorization: String,
}

fn timeouts() -> Timeouts {
    Timeouts {
        connect: deadline(),
        keepalive: deadline(),
    }
}

pub fn encode(method: &MethodDescriptor, messages: &[Value]) -> Vec<Vec<u8>> {
    let messages = messages
        .iter()
        .map(|json| DynamicMessage::deserialize(method.input(), json).unwrap());
    messages.map(|message| message.encode_to_vec()).collect()
}

impl Member {
    pub fn connect(cluster: &Cluster) -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let member = &cluster.members()[0];
        let (dialer, _) = load_admin_credentials(&cluster.dir).unwrap();
        let connection = dialer.connect(member["grpc"].as_str().unwrap(), timeouts());
        Self {
            channel: runtime.block_on(connection).unwrap(),
            runtime,
            dialer,
            http: member["http"].as_str().unwrap().to_owned(),
            authorization: format!("Bearer {}", read_admin_token(&cluster.dir)),
        }
    }

    /// A stream counts as answered with its first message.
    pub fn call_grpc(&self, method: &MethodDescriptor, messages: Vec<Vec<u8>>) -> Answer {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let mut request = tonic::Request::new(tokio_stream::iter(messages));
        let authorization = self.authorization.parse().unwrap();
        request
            .metadata_mut()
            .insert("authorization", authorization);
        let mut client =
            tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        self.wait_for(async {
            client.ready().await.map_err(std::io::Error::other)?;
            let first_message = match client.streaming(request, path.parse().unwrap(), Raw).await {
                Ok(response) => response.into_inner().message().await,
                Err(status) => Err(status),
            };
            Ok(match first_message {
                Ok(_) => Answer::Success(Value::Null),
                Err(status) => Answer::Rejection(Fault::from_status(&status).0),
            })
        })
    }

    pub fn call_rest(&self, method: &MethodDescriptor, messages: &[Value]) -> Answer {
        let path = format!(
            "/api/v1/{}/{}",
            method.parent_service().name(),
            method.name()
        );
        let body = if method.is_client_streaming() {
            serde_json::to_string(messages).unwrap()
        } else {
            messages[0].to_string()
        };
        let is_endless = method.name().starts_with("Watch");
        self.wait_for(self.send_http(&path, "application/json", &body, is_endless))
    }

    /// Gets a page, or posts `form` to it.
    pub fn visit(&self, path: &str, form: &str) -> Answer {
        let is_endless = path.starts_with("/events");
        self.wait_for(self.send_http(path, "application/x-www-form-urlencoded", form, is_endless))
    }

    fn wait_for(&self, answer: impl Future<Output = std::io::Result<Answer>>) -> Answer {
        let _context = self.runtime.enter();
        let limited = tokio::time::timeout(deadline(), answer);
        match self.runtime.block_on(limited) {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => Answer::Missing(error.to_string()),
            Err(elapsed) => Answer::Missing(elapsed.to_string()),
        }
    }

    /// HTTP/1.0, so that the answer's body comes without framing.
    async fn send_http(
        &self,
        path: &str,
        content_type: &str,
        body: &str,
        is_endless: bool,
    ) -> std::io::Result<Answer> {
        let verb = if body.is_empty() { "GET" } else { "POST" };
        let request = format!(
            "{verb} {path} HTTP/1.0\r\nHost: {}\r\nAuthorization: {}\r\n\
             Content-Type: {content_type}\r\nContent-Length: {}\r\n\r\n{body}",
            self.http.trim_prefix("https://"),
            self.authorization,
            body.len()
        );
        let connection = self.dialer.open(&self.http, timeouts()).await;
        let mut io = BufReader::new(connection.map_err(std::io::Error::other)?);
        io.write_all(request.as_bytes()).await?;
        io.flush().await?;

        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if io.read_line(&mut head).await? == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
        }
        let status: u16 = head.split(' ').nth(1).unwrap().parse().unwrap();
        let is_success = status < 400;
        let mut bytes = Vec::new();
        if !(is_endless && is_success) {
            // A response that ends without TLS's `close_notify` is complete too.
            let _ = io.read_to_end(&mut bytes).await;
        }

        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if is_success {
            return Ok(Answer::Success(json));
        }
        let fault = serde_json::from_value(json.get("error").unwrap_or(&json).clone());
        Ok(fault.map_or(Answer::HttpError(status), Answer::Rejection))
    }
}

/// Sends bytes as they are, so that a message can be malformed, and discards those of the answer.
#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = ();
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        buffer.advance(buffer.remaining());
        Ok(Some(()))
    }
}
