//! Tests that the gRPC codec keeps the buffers of long-lived streams small.

use bytes::Bytes;
use kctl_protocol::codec::SmallBufferCodec;
use tonic::Streaming;
use tonic::codec::{Codec as _, EncodeBody};
use tonic::codegen::tokio_stream;

#[tokio::test]
async fn a_stream_does_not_reuse_the_buffer_of_a_large_message() {
    let mut codec = SmallBufferCodec::<Bytes, Bytes>::default();
    let sent = [vec![1; 50_000], vec![2; 50]].map(Bytes::from);
    let body = EncodeBody::new_client(
        codec.encoder(),
        tokio_stream::iter(sent.clone().map(Ok)),
        None,
        None,
    );
    let mut stream = Streaming::new_request(codec.decoder(), body, None, None);

    // Each decoded message is a slice of the stream's buffer.
    let large = stream.message().await.unwrap().unwrap();
    let buffer = large.as_ptr_range();
    assert_eq!(large, sent[0]);
    drop(large);

    let small = stream.message().await.unwrap().unwrap();
    assert_eq!(small, sent[1]);
    assert!(!buffer.contains(&small.as_ptr()));
}
