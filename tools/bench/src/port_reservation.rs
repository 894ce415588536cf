//! Reserves ports on the loopback interface for the servers and agents that the bench starts.
//!
//! A port is reserved by a socket that is bound but does not listen. Linux then does not assign the port to
//! sockets that request a free port, even while the port's server is down. A server that sets
//! `SO_REUSEADDR` can still listen on the port (see `socket(7)`), and all measured programs set this option.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use anyhow::{Context as _, Result};
use nix::sys::socket::sockopt::ReuseAddr;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, getsockname, setsockopt, socket,
};

/// A port that is reserved until this value is dropped.
pub struct ReservedPort {
    pub address: SocketAddr,
    _socket: OwnedFd,
}

impl ReservedPort {
    /// Reserves a port that the system chooses.
    ///
    /// # Errors
    /// When no port is free.
    pub fn reserve() -> Result<Self> {
        let fd = socket(
            AddressFamily::Inet,
            SockType::Stream,
            SockFlag::SOCK_CLOEXEC,
            None,
        )?;
        bind(fd.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0)).context("reserving a port")?;
        setsockopt(&fd, ReuseAddr, &true)?;

        let address: SockaddrIn = getsockname(fd.as_raw_fd())?;
        Ok(Self {
            address: SocketAddr::V4(address.into()),
            _socket: fd,
        })
    }
}
