//! Sends the last response of a connection without the HTTP library (hyper).
//!
//! hyper keeps two buffers of 8 KiB for each connection. An event stream needs neither, and 10,000 streams would keep
//! 160 MB in them. So a handler can mark its response as [`Detached`]. `serve_connection` then takes the socket back
//! from hyper, and [`send`] writes the response: in chunks (RFC 9112, section 7.1), or for HTTP/1.0 until the
//! connection ends.

use std::io;

use axum::http::Version;
use axum::http::response::Parts;
use axum::response::Response;
use bytes::{Buf, Bytes};
use futures_util::StreamExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Marks a response that is sent without hyper. Its body has no known length, and the connection is closed afterwards.
#[derive(Clone, Copy)]
pub(super) struct Detached;

/// Sends a response, which must have the HTTP version of the request. Stops when the client closes the connection.
pub(super) async fn send(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    response: Response,
) -> io::Result<()> {
    let (head, body) = response.into_parts();
    let is_chunked = head.version == Version::HTTP_11;
    socket.write_all_buf(&mut head_bytes(head, is_chunked)).await?;
    let (mut chunks, mut input) = (body.into_data_stream(), [0]);
    loop {
        socket.flush().await?;
        let chunk = tokio::select! {
            biased;
            chunk = chunks.next() => chunk,
            // No further request is expected. So any result of a read ends the connection: data, end of file or an
            // error.
            read = socket.read(&mut input) => return read.map(drop),
        };
        let Some(chunk) = chunk.transpose().map_err(io::Error::other)? else { break };
        let (before, after) = if is_chunked && !chunk.is_empty() {
            (Bytes::from(format!("{:x}\r\n", chunk.len())), "\r\n")
        } else {
            (Bytes::new(), "")
        };
        socket.write_all_buf(&mut Buf::chain(Buf::chain(before, chunk), after.as_bytes())).await?;
    }
    if is_chunked {
        socket.write_all(b"0\r\n\r\n").await?;
    }
    socket.shutdown().await
}

fn head_bytes(head: Parts, is_chunked: bool) -> Bytes {
    let mut bytes = format!("HTTP/1.1 {}\r\nconnection: close\r\n", head.status).into_bytes();
    for (name, value) in &head.headers {
        bytes.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    if is_chunked {
        bytes.extend_from_slice(b"transfer-encoding: chunked\r\n");
    }
    bytes.extend_from_slice(b"\r\n");
    bytes.into()
}
