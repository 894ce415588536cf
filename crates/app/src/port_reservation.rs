//! Reserves loopback ports for servers that are started later or restarted. Tests and `aklight-chaos`
//! use this module.
//!
//! A port that was just found free may be given to another socket before the server opens it, or while
//! the server restarts. A reserved port is held by a socket that is bound but does not listen. Linux
//! then rejects connections to the port, and does not assign it to sockets that request an arbitrary
//! free port. A server that sets `SO_REUSEADDR` can still listen on it (see `socket(7)`). The broker
//! sets this option, and so do the listeners of `std` and tokio.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// The maximum number of attempts of [`reserve_with_offsets`]. One or two attempts are usually enough, because an
/// attempt reserves only a few ports, and fails only if one of them is in use.
const ATTEMPTS_MAX: usize = 100;

/// Reserves a port of 127.0.0.1 until this process ends, and returns its address. For port 0 the system chooses one.
///
/// # Errors
/// When the port is in use or reserved, by this process or another one.
pub fn reserve(port: u16) -> io::Result<SocketAddr> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())?;
    // `SO_REUSEADDR` lets a server bind the reserved port later. The option is set only after `bind`, because otherwise
    // this `bind` would also succeed on a port that another caller has reserved.
    socket.set_reuse_address(true)?;
    let address = socket
        .local_addr()?
        .as_socket()
        .ok_or(io::ErrorKind::AddrNotAvailable)?;
    std::mem::forget(socket);
    Ok(address)
}

/// Reserves a port that the system chooses. For each number in `offsets`, also reserves the chosen port
/// plus that number. Returns the chosen port.
///
/// # Errors
/// When no such ports were found in many attempts.
pub fn reserve_with_offsets(offsets: &[u16]) -> io::Result<u16> {
    for _ in 0..ATTEMPTS_MAX {
        let first = reserve(0)?.port();
        let mut others = offsets.iter().map(|offset| first.checked_add(*offset));
        if others.all(|port| port.is_some_and(|port| reserve(port).is_ok())) {
            return Ok(first);
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_server_can_bind_a_reserved_port_and_it_stays_reserved() {
        let address = reserve(0).expect("a port");
        let refused = TcpStream::connect(address).expect_err("no server listens");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        for _ in 0..2 {
            let error = reserve(address.port()).expect_err("the port is reserved");
            assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
            let server = TcpListener::bind(address).expect("a server may listen");
            TcpStream::connect(address).expect("connected");
            // Closing is not enough: a child that another test is starting has a copy of the descriptor.
            Socket::from(server)
                .shutdown(Shutdown::Read)
                .expect("it stops listening");
        }
    }
}
