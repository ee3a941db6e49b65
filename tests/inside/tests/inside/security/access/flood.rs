//! Connections without credentials cannot keep a member from serving others.
//!
//! A member keeps at most [`MAX_ANONYMOUS_CONNECTIONS`] of them, and closes the oldest ones first.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use kctl_control_plane::access::MAX_ANONYMOUS_CONNECTIONS;
use kctl_tests::cluster::Cluster;
use kctl_tests::resources::raise_open_files;
use kctl_tests::wait::within;

/// The first byte of a TLS handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

fn is_open(mut stream: &TcpStream) -> bool {
    stream
        .read(&mut [0])
        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[test]
fn a_flood_keeps_a_bounded_number_of_connections_and_clients_are_served() {
    assert!(
        raise_open_files() > 3 * MAX_ANONYMOUS_CONNECTIONS as u64,
        "this test needs more file descriptors"
    );
    let cluster = Cluster::start(1, 1);
    let member = cluster.members().remove(0);
    for port in ["grpc", "http"] {
        let address = member[port]
            .as_str()
            .unwrap()
            .strip_prefix("https://")
            .unwrap();

        // Half of them say nothing, and the others stop in the handshake.
        let connect = |n: usize| {
            let mut stream = TcpStream::connect(address).unwrap();
            if n % 2 == 1 {
                stream.write_all(&[TLS_HANDSHAKE]).unwrap();
            }
            stream.set_nonblocking(true).unwrap();
            stream
        };
        let flood: Vec<TcpStream> = (0..2 * MAX_ANONYMOUS_CONNECTIONS).map(connect).collect();
        assert_eq!(cluster.json(&["node", "list"])[0]["state"], "Live");
        let status = format!("{}/api/v1/status", member["http"].as_str().unwrap());
        assert_eq!(cluster.page(&status).unwrap().0, 200);

        // After 10 seconds, the time-out of the handshake would close them too.
        within(
            Duration::from_secs(5),
            "the oldest connections to be closed",
            || (!flood[..MAX_ANONYMOUS_CONNECTIONS].iter().any(is_open)).then_some(()),
        );
    }
}

#[test]
fn a_request_with_a_huge_head_is_not_served() {
    let cluster = Cluster::start(1, 1);
    let status = |size: usize| {
        let url = format!(
            "{}/healthz?{}",
            cluster.members()[0]["http"].as_str().unwrap(),
            "a".repeat(size)
        );
        cluster.page(&url).map(|(status, _)| status)
    };
    assert_eq!(status(8 << 10), Some(200));

    // The connection may be reset before the answer is read.
    assert!(matches!(status(63 << 10), Some(431) | None));
}
