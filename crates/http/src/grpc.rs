//! Unary gRPC calls (<https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>).
//!
//! A call is an ordinary route, so that it passes the same checks as every other request. Its errors are problems,
//! which [`convert_error`] turns into the statuses of gRPC.

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use http_body_util::{BodyExt, Full};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;

use crate::body::{header_text, media_type};
use crate::problem::Problem;

const GRPC: &str = "application/grpc";
const STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The bytes that are escaped in the header `grpc-message`, besides those that are not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// The maximum length of an error's text in characters. Clients limit the size of all headers to 8 KiB.
const MESSAGE_CHARS_MAX: usize = 500;

/// The only message of a unary request.
pub(super) struct GrpcRequest {
    pub(super) message: Bytes,
    pub(super) is_gzip: bool,
}

pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    matches!(media_type(headers).strip_prefix(GRPC), Some("" | "+proto"))
}

/// Returns the message of a request, and whether it is compressed with gzip.
pub(super) fn parse_request(headers: &HeaderMap, body: &Bytes) -> Result<GrpcRequest, Problem> {
    let unsupported = |text| Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    match body.split_first_chunk() {
        _ if !is_grpc(headers) => {
            unsupported("this path is for gRPC: send OTLP over HTTP to /v1/metrics or /v1/logs")
        }
        Some(([1, _, _, _, _], _)) if header_text(headers, "grpc-encoding") != Some("gzip") => {
            unsupported("compress the request with gzip, or not at all")
        }
        Some((&[flag @ (0 | 1), a, b, c, d], message))
            if u32::from_be_bytes([a, b, c, d]) as usize == message.len() =>
        {
            Ok(GrpcRequest {
                message: body.slice_ref(message),
                is_gzip: flag == 1,
            })
        }
        _ => Err(Problem::bad_request(
            "the body must be exactly one gRPC message",
        )),
    }
}

/// Returns the response to a successful call.
pub(super) fn response(message: &impl Message) -> Response {
    let frame = [
        &[0],
        &(message.encoded_len() as u32).to_be_bytes()[..],
        &message.encode_to_vec(),
    ]
    .concat();
    let trailers = HeaderMap::from_iter([(STATUS, HeaderValue::from(0))]);
    let body = Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))));
    ([(CONTENT_TYPE, GRPC)], Body::new(body)).into_response()
}

/// Turns a problem into a response with a gRPC status, and returns any other response as it is.
pub(super) async fn convert_error(response: Response) -> Response {
    // OTLP clients repeat a request after UNAVAILABLE (14), and not after the other codes.
    let code = match response.status().as_u16() {
        200 => return response,
        400 | 413 => 3,
        401 => 16,
        403 => 7,
        404 | 405 | 415 => 12,
        409 => 9,
        429 | 503 => 14,
        _ => 13,
    };

    let is_unknown = response.status() == StatusCode::NOT_FOUND;
    let body = to_bytes(response.into_body(), usize::MAX)
        .await
        .unwrap_or_default();
    let problem: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let text = if is_unknown {
        "AKLight stores only metrics and logs: turn off the export of traces"
    } else {
        problem["detail"].as_str().unwrap_or_default()
    };
    let text = utf8_percent_encode(&format!("{text:.MESSAGE_CHARS_MAX$}"), ESCAPED).to_string();
    [
        (CONTENT_TYPE, GRPC.to_owned()),
        (STATUS, code.to_string()),
        (HeaderName::from_static("grpc-message"), text),
    ]
    .into_response()
}
