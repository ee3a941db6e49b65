//! Reads how many bytes a TCP connection of a process has received, as `ss -ti` does: through
//! sock_diag(7). /proc does not have that number.

use std::io;

use procfs::process::{FDTarget, Process};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

use super::list_open_files;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP_REQUEST: u16 = 0x301;
const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u32 = 1;
/// The attribute with a `tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// An `nlmsghdr` and an `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The kernel sends no larger part of a dump.
const ANSWER_BYTES: usize = 32 << 10;
const ALIGNMENT: usize = 4;

/// Byte offsets of the fields that are read.
mod offset {
    // In an `nlmsghdr` with its `inet_diag_msg`.
    pub const MESSAGE_TYPE: usize = 4;
    pub const PEER_ADDRESS: usize = 40;
    pub const INODE: usize = 84;
    pub const ATTRIBUTES: usize = 88;
    // In an `rtattr` with its `tcp_info`.
    pub const ATTRIBUTE_TYPE: usize = 2;
    pub const BYTES_RECEIVED: usize = 132;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpConnection {
    pub inode: u64,
    pub peer_address: [u8; 16],
    pub received_bytes: u64,
}

/// The connection of `pid` to `port`. `None` if it has none or several, or hides its files.
pub fn find_only(pid: i32, port: u16) -> Option<TcpConnection> {
    let files = list_open_files(&Process::new(pid).ok()?);
    let mut connections = Vec::new();
    for family in [AddressFamily::INET, AddressFamily::INET6] {
        connections.extend(list(family, port).unwrap_or_default());
    }
    connections.retain(|connection| {
        files
            .iter()
            .any(|file| matches!(file, FDTarget::Socket(inode) if *inode == connection.inode))
    });
    match connections[..] {
        [only] => Some(only),
        _ => None,
    }
}

/// The established connections of all processes to `port`. The kernel answers with one message for
/// each, in several datagrams, and then with a message of another type.
fn list(family: AddressFamily, port: u16) -> io::Result<Vec<TcpConnection>> {
    // The kernel has each answer ready when the previous call returns.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        flags,
        Some(netlink::SOCK_DIAG),
    )?;
    net::send(&socket, &encode_request(family, port), SendFlags::empty())?;

    let mut connections = Vec::new();
    let mut buffer = vec![0_u8; ANSWER_BYTES];
    loop {
        let (length, _) = net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut messages = &buffer[..length];
        while !messages.is_empty() {
            let Some((connection, rest)) = parse_message(messages) else {
                return Ok(connections);
            };
            connections.push(connection);
            messages = rest;
        }
    }
}

fn encode_request(family: AddressFamily, port: u16) -> Vec<u8> {
    let sequence_and_sender = [0_u8; 8];
    let wanted_attributes: u8 = 1 << (INET_DIAG_INFO - 1);
    let any_local_port = [0_u8; 2];

    // The `nlmsghdr`.
    let mut request = REQUEST_BYTES.to_ne_bytes().to_vec();
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(DUMP_REQUEST.to_ne_bytes());
    request.extend(sequence_and_sender);
    // The `inet_diag_req_v2`. Its remaining fields, such as the addresses, stay zero.
    request.extend([family.as_raw() as u8, IPPROTO_TCP, wanted_attributes, 0]);
    request.extend((1_u32 << TCP_ESTABLISHED).to_ne_bytes());
    request.extend(any_local_port);
    request.extend(port.to_be_bytes());
    request.resize(REQUEST_BYTES as usize, 0);
    request
}

/// Parses the first message, and returns the others too. `None` at the end of the dump.
fn parse_message(messages: &[u8]) -> Option<(TcpConnection, &[u8])> {
    let length = u32::from_ne_bytes(read_field(messages, 0)?) as usize;
    let (message, rest) = messages.split_at_checked(length.next_multiple_of(ALIGNMENT))?;
    if u16::from_ne_bytes(read_field(message, offset::MESSAGE_TYPE)?) != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    let info = find_info(message.get(offset::ATTRIBUTES..)?)?;
    let connection = TcpConnection {
        inode: u32::from_ne_bytes(read_field(message, offset::INODE)?).into(),
        peer_address: read_field(message, offset::PEER_ADDRESS)?,
        received_bytes: u64::from_ne_bytes(read_field(info, offset::BYTES_RECEIVED)?),
    };
    Some((connection, rest))
}

/// The attribute with the `tcp_info`, including its header. Each attribute begins with its length.
fn find_info(mut attributes: &[u8]) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(read_field(attributes, 0)?));
        let (attribute, rest) = attributes.split_at_checked(length.next_multiple_of(ALIGNMENT))?;
        if u16::from_ne_bytes(read_field(attribute, offset::ATTRIBUTE_TYPE)?) == INET_DIAG_INFO {
            return Some(attribute);
        }
        attributes = rest;
    }
}

fn read_field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_a_single_connection_to_the_port_is_measured() {
        let pid = std::process::id().try_into().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.write_all(&[0; 700]).unwrap();
        client.read_exact(&mut [0; 700]).unwrap();
        assert_eq!(find_only(pid, address.port()).unwrap().received_bytes, 700);

        let _second = TcpStream::connect(address).unwrap();
        assert_eq!(find_only(pid, address.port()), None);
    }
}
