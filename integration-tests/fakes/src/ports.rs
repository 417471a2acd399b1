//! Ports for tests that must name one before anybody listens there.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    ops::Range,
};

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// Below the ports that a system gives to whoever asks for any: none of these is taken between the
/// question and its use.
const PORTS: Range<u16> = 10_000..32_768;

/// Finds a port of 127.0.0.1 where nobody listens. No other caller, in no other test program that runs
/// beside this one, gets the same before this program ends.
///
/// # Panics
/// If all are taken.
#[expect(clippy::panic, reason = "it fails the test")]
pub fn free_port() -> u16 {
    // A UDP socket of the same number marks a port as taken, and leaves it free to listen at.
    static MARKS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let mut marks = MARKS.lock();
    for port in PORTS {
        let Ok(mark) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) else { continue };
        if ensure_free((Ipv4Addr::LOCALHOST, port).into()).is_ok() {
            marks.push(mark);
            return port;
        }
    }
    panic!("no port of {PORTS:?} is free");
}

/// Fails if a server could not listen at this address. It does not listen itself: a process that another thread
/// starts meanwhile would keep that listener until it runs its program.
///
/// # Errors
/// If the address is taken, or not one of this machine.
pub fn ensure_free(address: SocketAddr) -> std::io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}
