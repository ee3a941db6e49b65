//! Sends log entries on one stream per peer: the next entries leave while the peer still writes
//! earlier ones to its disk.

use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use kctl_protocol::proto::raft as pb;
use kctl_protocol::proto::raft::raft_service_client::RaftServiceClient;
use openraft::raft::AppendEntriesRequest;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::network::MessageKind;
use crate::service::{RaftRpc, decode_entries, encode_response};
use crate::types::TypeConfig;
use crate::wire::{self, decode, encode};

/// The follower's answer to one request: the last entry that it now shares with the leader, or why
/// Raft rejected the entries. A failure of the stream itself is a [`Status`] instead.
pub(super) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(super) type ResponseStream = BoxStream<'static, Result<pb::Envelope, Status>>;

/// The leader's side: sends each request in a copy of `template`, and returns the answers.
///
/// `timeout` only limits opening the stream. Later, the connection's keep-alive detects a peer that
/// vanished, and the answers end with an error.
pub(super) async fn send(
    mut client: RaftServiceClient<Channel>,
    template: pb::Envelope,
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    timeout: Duration,
) -> Result<BoxStream<'static, Result<AppendResult, Status>>, Status> {
    // A request that cannot be encoded ends the stream: later ones must not be sent without it.
    let envelopes = tokio_stream::StreamExt::map_while(requests, move |request| {
        let payload = encode(&wire::AppendRequest::from(request)).ok()?;
        Some(pb::Envelope {
            payload,
            ..template.clone()
        })
    });
    let Ok(response) = tokio::time::timeout(timeout, client.append(envelopes)).await else {
        return Err(Status::deadline_exceeded(
            "timed out opening a stream for log entries",
        ));
    };
    let answers = response?.into_inner().map(|envelope| {
        let answer: wire::AppendResponse = decode(&envelope?.payload)
            .map_err(|error| Status::internal(format!("cannot decode the answer: {error}")))?;
        let result: AppendResult = answer.map_err(Into::into);
        Ok(result)
    });
    Ok(answers.boxed())
}

/// The follower's side: passes the requests to Raft, and returns its answers.
///
/// Raft's input stream cannot carry an error. So if this member rejects a request, it ends that
/// stream and keeps the error in `rejection`. The leader gets it after the earlier answers.
pub(super) fn receive(rpc: RaftRpc, envelopes: Streaming<pb::Envelope>) -> ResponseStream {
    let raft = rpc.raft.clone();
    let rejection = Arc::new(OnceLock::new());
    let incoming = IncomingRequests {
        rpc,
        envelopes,
        rejection: rejection.clone(),
    };
    let requests = stream::unfold(incoming, |mut incoming| async {
        match incoming.next().await {
            Ok(Some(request)) => Some((request, incoming)),
            Ok(None) => None,
            Err(status) => {
                incoming.rejection.get_or_init(|| status);
                None
            }
        }
    });

    let answers = raft.stream_append(requests).map(|result| {
        let result: AppendResult =
            result.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
        let answer: wire::AppendResponse = result.map_err(Into::into);
        encode_response(MessageKind::Append, &answer).map(Response::into_inner)
    });
    // This is read only after the last answer, and yields nothing if no request was rejected.
    let final_rejection = stream::once(async move { rejection.get().cloned() }).filter_map(ready);
    answers.chain(final_rejection.map(Err)).boxed()
}

/// The requests on one stream from the leader.
struct IncomingRequests {
    rpc: RaftRpc,
    envelopes: Streaming<pb::Envelope>,
    /// Why this member ended the stream, if it did.
    rejection: Arc<OnceLock<Status>>,
}

impl IncomingRequests {
    /// Returns `None` if the stream has ended or broken.
    async fn next(&mut self) -> Result<Option<AppendEntriesRequest<TypeConfig>>, Status> {
        let message = self.envelopes.message();
        let Some(received) = self.rpc.shutdown.run_until_cancelled(message).await else {
            // An error keeps the leader from opening the next stream at once.
            return Err(Status::unavailable("this member is shutting down"));
        };
        let Ok(Some(envelope)) = received else {
            return Ok(None);
        };
        self.rpc.admit(&envelope).await?;
        decode_entries(&envelope).map(Some)
    }
}

impl Drop for IncomingRequests {
    /// Wakes [`crate::failover`], which checks whether the leader has died. `next` cannot do this:
    /// when a connection breaks, Raft may drop the requests without reading to their end.
    fn drop(&mut self) {
        // If this member ended the stream itself, that is no sign of a failed leader.
        if self.rejection.get().is_none() {
            self.rpc.stream_ended.notify_one();
        }
    }
}
