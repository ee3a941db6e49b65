//! The blocking connections behind the stand-in's `ngx.socket`. Each function returns a value
//! and an error message, as is usual in Lua.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use mlua::{LuaString, Result, UserData, UserDataMethods};

use super::HostModule;

/// The most that one `receive` returns.
const CHUNK_BYTES: usize = 16 << 10;

pub(super) fn register(module: &HostModule<'_>) -> Result<()> {
    module.define("connect_unix", |_, _, (path, timeout_ms): (String, u64)| {
        let timeout = Duration::from_millis(timeout_ms);
        Ok(value_and_error(Stream::connect_unix(&path, timeout)))
    })?;
    module.define(
        "connect",
        |_, _, (name, port, timeout_ms): (String, u16, u64)| {
            let timeout = Duration::from_millis(timeout_ms);
            Ok(value_and_error(Stream::connect(&name, port, timeout)))
        },
    )
}

trait Transport: Read + Write + Send + Sync {}

impl<T: Read + Write + Send + Sync> Transport for T {}

struct Stream(Box<dyn Transport>);

impl Stream {
    fn connect(name: &str, port: u16, timeout: Duration) -> io::Result<Self> {
        // Kong's resolver prefers IPv4.
        let address = (name, port)
            .to_socket_addrs()?
            .min_by_key(|address| address.is_ipv6())
            .ok_or(io::ErrorKind::HostUnreachable)?;
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Self(Box::new(stream)))
    }

    fn connect_unix(path: &str, timeout: Duration) -> io::Result<Self> {
        let stream = UnixStream::connect(path)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Self(Box::new(stream)))
    }
}

impl UserData for Stream {
    fn add_methods<M: UserDataMethods<Self>>(methods: &mut M) {
        methods.add_method_mut("send", |_, Self(stream), data: LuaString| {
            let bytes = data.as_bytes();
            let sent = stream.write_all(&bytes).map(|()| bytes.len());
            Ok(value_and_error(sent))
        });
        // Returns an empty string once the peer has closed.
        methods.add_method_mut("receive", |lua, Self(stream), ()| {
            let mut buffer = [0; CHUNK_BYTES];
            let received = match stream.read(&mut buffer) {
                Ok(length) => Ok(lua.create_string(&buffer[..length])?),
                Err(error) => Err(error),
            };
            Ok(value_and_error(received))
        });
        methods.add_method_mut("close", |_, Self(stream), ()| {
            // Dropping the connection closes it now, and not at Lua's next garbage collection.
            *stream = Box::new(io::empty());
            Ok(())
        });
    }
}

/// Words an error as nginx does, such as `timeout` or `connection refused`.
fn value_and_error<T>(result: io::Result<T>) -> (Option<T>, Option<String>) {
    let error = match result {
        Ok(value) => return (Some(value), None),
        Err(error) => error,
    };
    let message = match error.kind() {
        // A blocking socket reports its timeout as `WouldBlock`.
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock => "timeout".to_owned(),
        // The text of the kind lacks Rust's suffix `(os error 111)`.
        kind if error.raw_os_error().is_some() => kind.to_string(),
        _ => error.to_string(),
    };
    (None, Some(message))
}
