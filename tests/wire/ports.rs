//! Allocates loopback ports for test servers. A port stays reserved while its server is down.
//!
//! An ephemeral port would not: once the server is killed, any outgoing connection may take the port, and the restart
//! fails. So ports are allocated in blocks below the ephemeral range. A test process claims a block by binding its
//! first port for UDP until the process exits.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Mutex;

use socket2::{Domain, Socket, Type};

const LOWEST: u16 = 10_000;
/// Start of Linux's default ephemeral port range (`net.ipv4.ip_local_port_range`).
const EPHEMERAL_FROM: u16 = 32_768;
const BLOCK: u16 = 50;

/// The block from which this process currently allocates ports.
static BLOCKS: Mutex<Option<Block>> = Mutex::new(None);

struct Block {
    next: u16,
    end: u16,
}

/// Allocates two addresses, for the client and peer listeners of a server.
pub fn free_ports() -> [SocketAddr; 2] {
    let mut block = BLOCKS.lock().expect("no poison");
    [free_port(&mut block), free_port(&mut block)]
}

/// Binds a port without listening, so that connections to it are refused for as long as the socket exists.
pub fn closed(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn free_port(block: &mut Option<Block>) -> SocketAddr {
    loop {
        let current = block.get_or_insert_with(claim);
        if current.next == current.end {
            *block = None;
            continue;
        }
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, current.next));
        current.next += 1;
        // An unrelated program may be listening on this port.
        if TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}

fn claim() -> Block {
    let mut heads = (LOWEST..EPHEMERAL_FROM - BLOCK).step_by(usize::from(BLOCK));
    let mine =
        heads.find_map(|head| Some((UdpSocket::bind((Ipv4Addr::LOCALHOST, head)).ok()?, head)));
    let (claim, head) = mine.expect("a block of ports that no other test has");
    std::mem::forget(claim);
    Block { next: head, end: head + BLOCK }
}
