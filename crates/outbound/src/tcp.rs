//! TCP connections for protocols other than HTTP. As with curl, only `ALL_PROXY` applies to them.
#![expect(
    clippy::disallowed_methods,
    reason = "the proxy is named in the environment"
)]

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use aklight_common::boxed;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, Join, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tower_service::Service;

use crate::innermost;

type BoxError = Box<dyn Error + Send + Sync>;

/// Connects to a server, directly or through the proxy in `ALL_PROXY`. `host` is written as in a URL.
///
/// # Errors
/// When the server or the proxy refuses or does not respond within `timeout`, or the proxy's scheme is not supported.
#[boxed]
pub async fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    match tokio::time::timeout(timeout, connect_through_proxy(host, port)).await? {
        Ok(stream) => Ok(stream),
        Err(error) => Err(io::Error::other(
            innermost(&*error).unwrap_or(&*error).to_string(),
        )),
    }
}

/// A variable that names a proxy cannot be parsed. The message omits its value, which may have a password.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} is not the URL of a proxy: write it as in http://proxy.example.com:3128, or remove it"
)]
pub struct InvalidProxy(&'static str);

/// Checks the variables that name proxies. The libraries would ignore an invalid one, and connect directly.
///
/// # Errors
/// The first variable that is not valid.
pub fn check_proxy_variables() -> Result<(), InvalidProxy> {
    for name in ["ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY"] {
        let matcher = Matcher::builder().all(variable(name)).build_strict();
        matcher.map_err(|_| InvalidProxy(name))?;
    }
    Ok(())
}

fn variable(name: &str) -> String {
    std::env::var(name)
        .or_else(|_| std::env::var(name.to_lowercase()))
        .unwrap_or_default()
}

async fn connect_through_proxy(host: &str, port: u16) -> Result<TcpStream, BoxError> {
    // The library matches only URIs of HTTP.
    let destination = format!("https://{host}:{port}").parse()?;
    let matcher = Matcher::builder()
        .all(variable("ALL_PROXY"))
        .no(variable("NO_PROXY"))
        .build_strict()
        .map_err(|_| InvalidProxy("ALL_PROXY"))?;
    let mut direct = HttpConnector::new();
    direct.enforce_http(false);

    let Some(proxy) = matcher.intercept(&destination) else {
        return Ok(direct.call(destination).await?.into_inner());
    };
    let direct = ProxyConnector(direct);
    let stream = match proxy.uri().scheme_str().unwrap_or_default() {
        "http" => {
            let mut tunnel = Tunnel::new(proxy.uri().clone(), direct);
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            tunnel.call(destination).await?
        }
        scheme @ ("socks5" | "socks5h") => {
            let mut socks = SocksV5::new(proxy.uri().clone(), direct).local_dns(scheme == "socks5");
            if let Some((user, password)) = proxy.raw_auth() {
                socks = socks.with_auth(user.to_owned(), password.to_owned());
            }
            socks.call(destination).await?
        }
        _ => return Err("ALL_PROXY must begin with http://, socks5:// or socks5h://".into()),
    };
    let (reader, writer) = stream.into_inner().into_inner();
    Ok(reader.0.reunite(writer)?)
}

/// Connects to a proxy with a [`SingleByteReader`].
struct ProxyConnector(HttpConnector);

impl<U> Service<U> for ProxyConnector
where
    HttpConnector: Service<U, Response = TokioIo<TcpStream>, Future: Send + 'static>,
{
    type Response = TokioIo<Join<SingleByteReader, OwnedWriteHalf>>;
    type Error = <HttpConnector as Service<U>>::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, uri: U) -> Self::Future {
        let stream = self.0.call(uri);
        Box::pin(async {
            let (reader, writer) = stream.await?.into_inner().into_split();
            Ok(TokioIo::new(tokio::io::join(
                SingleByteReader(reader),
                writer,
            )))
        })
    }
}

/// The library's handshakes assume that the client speaks first, and would consume the greeting of a mail server with
/// the proxy's response. One byte at a time, they read nothing after the response.
struct SingleByteReader(OwnedReadHalf);

impl AsyncRead for SingleByteReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut byte = [0];
        let mut byte = ReadBuf::new(&mut byte[..buffer.remaining().min(1)]);
        ready!(Pin::new(&mut self.0).poll_read(context, &mut byte))?;
        buffer.put_slice(byte.filled());
        Poll::Ready(Ok(()))
    }
}
