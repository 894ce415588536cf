//! Sends raw HTTP requests, so that a test controls every header.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::TIMEOUT;

/// Sends a GET request. Returns the status and the body.
pub fn get(address: SocketAddr, path: &str) -> (u16, String) {
    try_http(address, &format!("GET {path} HTTP/1.1\r\n"), "").expect("HTTP is served")
}

/// Sends a GET request. Returns the JSON of the body.
pub fn json(address: SocketAddr, path: &str) -> serde_json::Value {
    let (status, body) = get(address, path);
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap_or_else(|error| panic!("{path}: {error}: {body}"))
}

/// Sends a POST request with a JSON body. Returns the status and the body.
pub fn post(address: SocketAddr, path: &str, body: &str) -> (u16, String) {
    let head = format!("POST {path} HTTP/1.1\r\nContent-Type: application/json\r\n");
    try_http(address, &head, body).expect("HTTP is served")
}

/// Sends an HTTP request. `head` holds the request line and any headers that the test needs. Returns the
/// status and the body of the response.
pub fn try_http(address: SocketAddr, head: &str, body: &str) -> io::Result<(u16, String)> {
    try_http_within(TIMEOUT, address, head, body)
}

/// Like [`try_http`], and waits at most `timeout` for each part of the response.
pub fn try_http_within(
    timeout: Duration,
    address: SocketAddr,
    head: &str,
    body: &str,
) -> io::Result<(u16, String)> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(timeout))?;
    let length = body.len();
    let host = if head.contains("\r\nHost: ") {
        ""
    } else {
        "Host: x\r\n"
    };
    write!(
        socket,
        "{head}{host}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )?;

    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    let status = response
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| io::Error::other("no status"))?;
    let body = response
        .split_once("\r\n\r\n")
        .map_or("", |(_, body)| body)
        .to_owned();
    Ok((status, body))
}
