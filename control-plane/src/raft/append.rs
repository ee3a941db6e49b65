//! Sends log entries on one stream per peer: the next entries leave while the peer still writes earlier ones to its
//! disk.
//!
//! Peers without support for the stream get single calls.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use kctl_shared::proto::raft as pb;
use kctl_shared::proto::raft::raft_service_client::RaftServiceClient;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use super::network::MessageKind;
use super::service::{RaftRpc, decode_entries, encode_response};
use super::types::{TypeConfig, decode, encode};

/// The result of one request.
pub(super) type AppendResult = StreamAppendResult<TypeConfig>;
pub(super) type ResponseStream = Pin<Box<dyn Stream<Item = Result<pb::Envelope, Status>> + Send>>;

/// The sending side; `blank` is the envelope of every request. The connection's keep-alive detects a peer that vanished; the answers
/// then end with an error.
pub(super) async fn stream(
    mut client: RaftServiceClient<Channel>,
    blank: pb::Envelope,
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    timeout: Duration,
) -> Result<BoxStream<'static, Result<AppendResult, Status>>, Status> {
    // A request that cannot be encoded ends the stream, because later ones must not be sent without it.
    let sent = requests
        .map(move |request| {
            encode(&request).map(|payload| pb::Envelope {
                payload,
                ..blank.clone()
            })
        })
        .take_while(|sent| std::future::ready(sent.is_ok()))
        .filter_map(|sent| std::future::ready(sent.ok()));
    let opened = tokio::time::timeout(timeout, client.append(sent)).await;
    let opened = opened
        .map_err(|_| Status::deadline_exceeded("timed out opening a stream for log entries"))?;
    let answers = opened?.into_inner().map(|answer| {
        decode(&answer?.payload)
            .map_err(|e| Status::internal(format!("cannot decode the answer: {e}")))
    });
    Ok(answers.boxed())
}

/// The receiving side.
pub(super) fn answers(rpc: RaftRpc, incoming: Streaming<pb::Envelope>) -> ResponseStream {
    // The reason why no more requests are accepted.
    let refused: Arc<Mutex<Option<Status>>> = Arc::default();
    let raft = rpc.raft.clone();

    let requests = stream::unfold(
        (rpc, incoming, refused.clone()),
        |(rpc, mut incoming, refused)| async {
            // Both arms are cancel-safe. The stream is not read again after shutdown.
            let message = tokio::select! {
                () = rpc.shutdown.cancelled() => {
                    // Send an error, so that the leader does not open the next stream at once.
                    let ended = Status::unavailable("this member is shutting down");
                    *refused.lock().unwrap_or_else(PoisonError::into_inner) = Some(ended);
                    return None;
                }
                message = incoming.message() => message.ok().flatten(),
            };
            let Some(message) = message else {
                rpc.stream_ended.notify_one();
                return None;
            };
            let request = rpc
                .admit(&message)
                .await
                .and_then(|()| decode_entries(&message));
            match request {
                Ok(request) => Some((request, (rpc, incoming, refused))),
                Err(status) => {
                    *refused.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
                    None
                }
            }
        },
    );

    let answers = raft.stream_append(requests).map(|appended| {
        let appended = appended.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
        encode_response(MessageKind::Append, &appended).map(Response::into_inner)
    });

    let last = stream::once(async move {
        refused
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    });
    Box::pin(answers.chain(last.filter_map(|why| std::future::ready(why.map(Err)))))
}
