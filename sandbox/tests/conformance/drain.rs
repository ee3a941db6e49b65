//! After a reload, old workers *drain*: they finish their open requests with the old code, and
//! exit.
//!
//! The test plugin `golden` shows its version in a response header. The route `/a` answers
//! "slow done" after the seconds in `?delay=`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::node::{Datastore, GOLDEN_HANDLER, NO_ANSWER, Node, ONE_ROUTE_CONFIG, WORKERS};

/// A running node on which the plugin `golden` applies to every request.
fn golden_node() -> Node {
    let node = Node::new(&Datastore::Declarative(&format!(
        "{ONE_ROUTE_CONFIG}plugins:\n- name: golden\n"
    )));
    node.start();
    node
}

/// Whether the node has its current workers, and exactly `count` old ones.
fn has_old_workers(node: &Node, count: usize) -> bool {
    node.workers().len() == WORKERS + count && node.draining_workers() == count
}

fn wait_for_open_request(node: &Node) {
    // The request to `/status` is itself an active connection.
    node.wait_until("the request is under way", || {
        node.get("/status").json()["server"]["connections_active"].as_u64() > Some(1)
    });
}

#[test]
fn a_long_request_keeps_its_worker_and_its_code() {
    let node = golden_node();
    thread::scope(|scope| {
        let old = node.workers();
        let request = scope.spawn(|| node.proxy("/a?delay=2"));
        wait_for_open_request(&node);

        node.write_handler("golden", &GOLDEN_HANDLER.replace("1.0.0", "2.0.0"));
        node.reload();
        node.wait_until("one old worker stays, draining", || {
            has_old_workers(&node, 1)
        });
        assert_eq!(
            node.golden_header().as_deref(),
            Some("golden 2.0.0 hi"),
            "new requests run on the new code"
        );

        let answer = request.join().unwrap();
        assert_eq!(answer.status, 200);
        assert_eq!(answer.body, "slow done");
        assert_eq!(answer.headers["x-golden"], "golden 1.0.0 hi");
        node.wait_until("the old worker is gone", || node.has_replaced(&old));
    });
}

#[test]
fn old_workers_pile_up_behind_endless_requests() {
    let node = golden_node();
    let mut open_requests = Vec::new();
    for _ in 0..2 {
        open_requests.push(node.open_endless_request());
        node.reload();
        node.wait_until("one more worker drains", || {
            has_old_workers(&node, open_requests.len())
        });
    }

    open_requests.clear();
    node.wait_until("closed connections let them go", || {
        node.workers().len() == WORKERS
    });
}

#[test]
fn a_shutdown_timeout_cuts_requests_off() {
    let node = golden_node();
    node.set_conf("nginx_main_worker_shutdown_timeout", "1s");
    assert_eq!(node.kong("restart -c <CONF>").code, 0);
    node.wait_until("the node is ready", || node.readiness().status == 200);
    thread::scope(|scope| {
        let request = scope.spawn(|| node.proxy("/a?delay=30"));
        wait_for_open_request(&node);
        node.reload_and_wait();
        assert_eq!(
            request.join().unwrap().status,
            NO_ANSWER,
            "closed without an answer"
        );
    });
}

#[test]
fn requests_do_not_fail_over_reloads() {
    let node = golden_node();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut failed = 0;
            while !stop.load(Ordering::Relaxed) {
                failed += usize::from(node.proxy("/a").status != 200);
            }
            failed
        });
        for _ in 0..5 {
            node.reload_and_wait();
        }
        stop.store(true, Ordering::Relaxed);
        assert_eq!(client.join().unwrap(), 0);
    });
}

#[test]
fn reloads_at_the_same_moment_all_succeed_and_coalesce() {
    let node = golden_node();
    let old = node.workers();
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| node.reload());
        }
    });
    node.wait_until("only new workers are left", || {
        node.has_replaced(&old) && node.readiness().status == 200
    });
    // Signals of one kind that pile up count as one.
    assert!((1..=4).contains(&node.log().matches("(SIGHUP) received").count()));
}

#[test]
fn draining_is_announced_and_ended_by_a_reload() {
    let node = golden_node();
    let output = node.kong("drain -c <CONF> -p <PREFIX>");
    assert_eq!(output.code, 0);
    assert_eq!(
        output.stdout,
        "Kong's status successfully changed to 'draining'\n"
    );
    node.assert_readiness(503, "draining");
    assert_eq!(node.proxy("/a").status, 200);
    node.reload_and_wait();
}

#[test]
fn a_connection_without_a_request_does_not_hold_a_worker() {
    let node = golden_node();
    let _idle: Vec<_> = (0..8).map(|_| node.connect_to_proxy()).collect();
    node.reload_and_wait();
}

/// Reads the start line and headers of an HTTP message, and nothing more.
fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    String::from_utf8_lossy(&head).into_owned()
}

fn assert_echoes(stream: &mut TcpStream, text: &[u8]) {
    stream.write_all(text).unwrap();
    let mut echo = vec![0; text.len()];
    stream.read_exact(&mut echo).unwrap();
    assert_eq!(echo, text);
}

/// Answers one upgrade request and echoes what follows.
fn echo_upstream() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        read_head(&mut stream);
        stream
            .write_all(
                b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n",
            )
            .unwrap();
        let mut byte = [0];
        while stream.read(&mut byte).is_ok_and(|read| read == 1) {
            stream.write_all(&byte).unwrap();
        }
    });
    address
}

#[test]
fn an_upgraded_connection_holds_its_worker_until_it_closes() {
    let upstream = echo_upstream();
    let text = ONE_ROUTE_CONFIG.replace("http://standin-delay", &format!("http://{upstream}"));
    let node = Node::new(&Datastore::Declarative(&text));
    node.start();

    let mut stream = node.connect_to_proxy();
    write!(
        stream,
        "GET /a HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n"
    )
    .unwrap();
    let head = read_head(&mut stream);
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    assert_echoes(&mut stream, b"before");

    node.reload();
    node.wait_until("one old worker stays", || has_old_workers(&node, 1));
    assert_echoes(&mut stream, b"after");

    drop(stream);
    node.wait_until("it is gone", || node.workers().len() == WORKERS);
}

#[test]
fn requests_reach_a_real_upstream_and_its_absence_is_a_502() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let text = ONE_ROUTE_CONFIG.replace("http://standin-delay", &format!("http://{address}/base"));
    let node = Node::new(&Datastore::Declarative(&text));
    node.start();
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut head = vec![0; 4096];
        let length = stream.read(&mut head).unwrap();
        stream
            .write_all(
                b"HTTP/1.1 201 Created\r\n\
                         X-Up: 1\r\n\
                         Content-Length: 2\r\n\
                         Connection: close\r\n\r\n\
                         up",
            )
            .unwrap();
        String::from_utf8_lossy(&head[..length]).into_owned()
    });

    let answer = node.proxy("/a/rest?x=1");
    assert_eq!(answer.status, 201);
    assert_eq!(answer.body, "up");
    assert_eq!(answer.headers["x-up"], "1");
    assert_eq!(answer.headers["via"], "1.1 kong/3.9.1");
    let head = server.join().unwrap();
    assert!(
        head.starts_with("GET /base/rest?x=1 HTTP/1.1\r\n"),
        "{head}"
    );
    assert!(
        head.to_ascii_lowercase()
            .contains(&format!("host: {address}\r\n")),
        "{head}"
    );

    // The upstream has closed its listener by now.
    let refused = node.proxy("/a");
    assert_eq!(refused.status, 502);
    assert!(
        refused
            .body
            .contains(r#""message":"An invalid response was received from the upstream server""#),
        "{refused:?}"
    );
    assert_eq!(node.proxy("/elsewhere").status, 404);
}
