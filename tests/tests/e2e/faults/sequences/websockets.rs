//! An upstream that answers 200 or echoes an upgraded connection, and clients that keep such a
//! connection open.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::thread;

use kctl_tests::DevNode;
use kctl_tests::wait::deadline;

/// The route of the websockets. The plugin does not run on it.
pub const ROUTE: &str = "socket";
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";

/// The address of the upstream, which serves until the test's process ends.
pub static UPSTREAM: LazyLock<SocketAddr> = LazyLock::new(|| {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || serve(&stream));
        }
    });
    address
});

fn serve(mut stream: &TcpStream) -> io::Result<()> {
    if !read_head(stream)?.contains("upgrade: websocket") {
        return stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    }
    stream.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n").as_bytes())?;
    io::copy(&mut BufReader::new(stream), &mut stream).map(drop)
}

/// The head of a request or an answer, in lower case.
fn read_head(stream: &TcpStream) -> io::Result<String> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
    Ok(head.to_lowercase())
}

/// Sends a request through the node's proxy. Returns the connection, and the head of the answer.
pub fn send(node: &DevNode, route: &str, headers: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(node.proxy.trim_start_matches("http://")).unwrap();
    stream.set_read_timeout(Some(deadline())).unwrap();
    stream
        .write_all(format!("GET /{route} HTTP/1.1\r\nHost: kong\r\n{headers}\r\n").as_bytes())
        .unwrap();
    let head = read_head(&stream).unwrap();
    (stream, head)
}

pub struct Websocket(TcpStream);

impl Websocket {
    pub fn open(node: &DevNode) -> Self {
        let (stream, head) = send(node, ROUTE, UPGRADE);
        assert!(
            head.starts_with("http/1.1 101"),
            "Kong accepts no websocket\n{head}"
        );
        Self(stream)
    }

    /// Whether the connection still works: a byte that is sent comes back.
    pub fn echoes(&self) -> bool {
        let mut stream = &self.0;
        stream
            .write_all(b"x")
            .and_then(|()| stream.read_exact(&mut [0]))
            .is_ok()
    }
}
