//! Verifies requests that are signed with AWS Signature Version 4. The id of an AKLight key is the AWS access key id.
//!
//! The client signs a canonical form of its request, and does not send the secret. The steps are those of "Create a
//! signed AWS API request" in the IAM User Guide. Every region and service is accepted.
//!
//! A signature does not prevent a replay. An attacker who captures a request can send it again within
//! [`TOLERANCE_SECONDS`]. Only TLS prevents that.
//!
//! Not supported: signatures in the query (presigned URLs), and bodies that are signed in chunks.

use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::{digest, hmac};
use jiff::civil::DateTime;
use jiff::tz::Offset;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::error::AuthError;

/// The scheme of the `Authorization` header in a signed request.
pub const SIGV4_SCHEME: &str = "AWS4-HMAC-SHA256";

/// The maximum clock skew between a signature and the broker, in seconds. AWS allows the same.
const TOLERANCE_SECONDS: u64 = 15 * 60;

const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";

/// The bytes that must be percent-encoded in a name or value of the query, and in a path.
const QUERY_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
const PATH_ENCODE_SET: &AsciiSet = &QUERY_ENCODE_SET.remove(b'/');

const TARGET_HEADER: &str = "x-amz-target";

/// An HTTP request, as it was received.
pub struct SignedRequest<'a> {
    /// The method.
    pub method: &'a str,
    /// The path, not decoded.
    pub path: &'a str,
    /// The query without the `?`, not decoded.
    pub query: &'a str,
    /// The headers, with their names in lower case.
    pub headers: &'a [(&'a str, &'a str)],
    /// The whole body.
    pub body: &'a [u8],
}

/// The signature of a request, which is not verified yet.
pub struct RequestSignature {
    pub(crate) id: String,
    /// The date, the region, the service and `aws4_request`, with `/` between them.
    scope: String,
    /// The time of signing, in Unix seconds.
    time: u64,
    /// The candidate strings to sign. There are three, because clients encode the query in different ways.
    strings_to_sign: [String; 3],
    /// The signature as it would be for the broker's public URL, and whether that form was verified.
    public: Option<(Box<Self>, AtomicBool)>,
    hex: String,
}

impl RequestSignature {
    /// Reads the signature of a request. `fields` is what follows [`SIGV4_SCHEME`] in the `Authorization` header.
    ///
    /// # Errors
    /// When the header is malformed, or the signature does not cover the host and the body.
    pub fn parse(fields: &str, request: &SignedRequest<'_>) -> Result<Self, AuthError> {
        let malformed = || {
            AuthError::unauthorized(
                "a signed request needs X-Amz-Date, and Credential, SignedHeaders and Signature in Authorization",
            )
        };
        let field = |name| {
            fields
                .split(',')
                .filter_map(|field| field.trim().split_once('='))
                .find(|(found, _)| *found == name)
                .map(|(_, value)| value)
                .ok_or_else(malformed)
        };
        let (id, scope) = field("Credential")?.split_once('/').ok_or_else(malformed)?;
        let timestamp = request.header("x-amz-date");
        let time = parse_timestamp(&timestamp).ok_or_else(malformed)?;
        let service = match scope.split('/').collect::<Vec<_>>()[..] {
            [date, _, service, "aws4_request"] if timestamp.get(..8) == Some(date) => service,
            _ => return Err(malformed()),
        };
        let names = field("SignedHeaders")?;

        // Strict sorting also forbids repeated names, with which a client could make the broker hash one header often.
        if !names.split(';').is_sorted_by(|one, next| one < next)
            || names.split(';').all(|name| name != "host")
        {
            return Err(AuthError::unauthorized(
                "SignedHeaders must be sorted, and include host",
            ));
        }

        // `x-amz-target` names the action of an SQS request. If it were unsigned, an attacker could change the action.
        if !request.header(TARGET_HEADER).is_empty()
            && names.split(';').all(|name| name != TARGET_HEADER)
        {
            return Err(AuthError::unauthorized(
                "SignedHeaders must include x-amz-target",
            ));
        }

        let headers: String = names
            .split(';')
            .map(|name| format!("{name}:{}\n", request.header(name)))
            .collect();
        let method = request.method;
        let path = request.canonical_path(service);
        let body = request.body_hash()?;

        // Some clients sign the query as it was written, and some encode its `|` only after they have signed it. All of
        // these forms have the same meaning, so all are accepted.
        let decode_pipes = |text: &str| text.replace("%7C", "|");
        let strings_to_sign = [canonical_encode, str::to_owned, decode_pipes].map(|encode| {
            let query = request.canonical_query(encode);
            let canonical = format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{body}");
            format!(
                "{SIGV4_SCHEME}\n{timestamp}\n{scope}\n{}",
                sha256(canonical.as_bytes())
            )
        });

        let hex = field("Signature")?.to_owned();
        Ok(Self {
            id: id.to_owned(),
            scope: scope.to_owned(),
            time,
            strings_to_sign,
            public: None,
            hex,
        })
    }

    /// Also accepts `public`: the signature of the request as it was before a proxy changed its host and its path.
    #[must_use]
    pub fn or_public(self, public: Self) -> Self {
        Self {
            public: Some((Box::new(public), false.into())),
            ..self
        }
    }

    /// Whether the form of [`Self::or_public`] was verified.
    pub fn is_public(&self) -> bool {
        self.public
            .as_ref()
            .is_some_and(|(_, is_verified)| is_verified.load(Ordering::Relaxed))
    }

    /// Checks that the request was signed at about `now` (Unix seconds).
    pub(crate) fn check_time(&self, now: u64) -> Result<(), AuthError> {
        if self.time.abs_diff(now) <= TOLERANCE_SECONDS {
            return Ok(());
        }
        Err(AuthError::Unauthorized(format!(
            "the time of the signature is more than {} minutes from the broker's time: set the clocks, and sign again",
            TOLERANCE_SECONDS / 60
        )))
    }

    /// Whether the request was signed with this secret.
    pub(crate) fn verify(&self, secret: &str) -> bool {
        if let Some((public, is_verified)) = &self.public
            && public.verify(secret)
        {
            is_verified.store(true, Ordering::Relaxed);
            return true;
        }

        let sign = |key: &[u8], text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
                .as_ref()
                .to_vec()
        };
        let first = format!("AWS4{secret}").into_bytes();
        let key = self
            .scope
            .split('/')
            .fold(first, |key, part| sign(&key, part));
        self.strings_to_sign.iter().any(|text| {
            verify_slices_are_equal(hex(&sign(&key, text)).as_bytes(), self.hex.as_bytes()).is_ok()
        })
    }
}

impl SignedRequest<'_> {
    /// Returns the canonical value of a header: all of its values, with single spaces, and commas between them.
    fn header(&self, name: &str) -> String {
        self.headers
            .iter()
            .filter(|(found, _)| *found == name)
            .map(|(_, value)| value.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Returns the canonical path. It is encoded a second time for every service but S3. Unlike AWS, this function does
    /// not remove `..` and `//`, because the signature would then also match the path of another topic.
    fn canonical_path(&self, service: &str) -> String {
        match service {
            "s3" => self.path.to_owned(),
            _ => percent_encode(self.path.as_bytes(), PATH_ENCODE_SET).to_string(),
        }
    }

    fn canonical_query(&self, encode: fn(&str) -> String) -> String {
        let mut pairs: Vec<_> = self
            .query
            .split('&')
            .filter(|pair| !pair.is_empty())
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .map(|(name, value)| [encode(name), encode(value)])
            .collect();
        pairs.sort_unstable();
        pairs
            .iter()
            .map(|pair| pair.join("="))
            .collect::<Vec<_>>()
            .join("&")
    }

    /// Returns the hash of the body that was received. The hash that the client states in a header is not used.
    fn body_hash(&self) -> Result<String, AuthError> {
        if self.header("x-amz-content-sha256") != UNSIGNED_PAYLOAD {
            return Ok(sha256(self.body));
        }
        if !self.body.is_empty() {
            return Err(AuthError::Unauthorized(format!(
                "the signature must cover the body: do not send {UNSIGNED_PAYLOAD}"
            )));
        }
        Ok(UNSIGNED_PAYLOAD.to_owned())
    }
}

/// Returns the canonical form of a name or value of a query. A `+` means a space, as in the HTTP handlers.
fn canonical_encode(text: &str) -> String {
    let plain: Vec<_> = percent_decode_str(&text.replace('+', " ")).collect();
    percent_encode(&plain, QUERY_ENCODE_SET).to_string()
}

/// Converts a time such as `20261226T023000Z` to Unix seconds.
fn parse_timestamp(timestamp: &str) -> Option<u64> {
    let time = DateTime::strptime("%Y%m%dT%H%M%SZ", timestamp).ok()?;
    Offset::UTC
        .to_timestamp(time)
        .ok()?
        .as_second()
        .try_into()
        .ok()
}

fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "cSV0CV0pMW0Dlb_niL8aLt6_agRUj8UeZGv5De0b";
    const HOST: (&str, &str) = ("host", "localhost:7070");
    const DATE: (&str, &str) = ("x-amz-date", "20261226T023000Z");
    const HASH: &str = "73475cb40a568e8da8a045ced110137e159f890ac4da883b6b17dc651b3a8049";

    const GET: SignedRequest<'_> = SignedRequest {
        method: "GET",
        path: "/api/last",
        query: "",
        headers: &[HOST, DATE],
        body: b"",
    };
    const POST: SignedRequest<'_> = SignedRequest {
        method: "POST",
        path: "/metrics/shop/a%20b",
        body: b"42",
        ..GET
    };

    /// Requests that botocore 1.45.8 has signed, each with its service and its signature.
    const SIGNED: [(SignedRequest<'_>, &str, &str); 4] = [
        (
            SignedRequest {
                query: "match=a%2F%2B%2Fb+c%7C%C3%A9%2F%23&limit=2",
                ..GET
            },
            "aklight",
            "7f715b97636cbccb7cd054a1f3ddf4d3ef19126b6ded3b6d543fd2b703e101a4",
        ),
        (
            SignedRequest {
                query: "match=a/%2B%7Cb/%23&from=",
                ..GET
            },
            "execute-api",
            "ca153a79e8c67938495b20d35482de97f0b7c2b9b2682655ca4d46b848c188cb",
        ),
        (
            SignedRequest {
                headers: &[("content-type", "text/plain;  charset=utf-8"), HOST, DATE],
                ..POST
            },
            "sqs",
            "53c43020b2daa6a037dd79b9baf2e2861b1b6369663b8d91711f5401c0b89e49",
        ),
        (
            SignedRequest {
                headers: &[HOST, ("x-amz-content-sha256", HASH), DATE],
                ..POST
            },
            "s3",
            "bbcc653dc34ba3e26244e20cd0e036f82de10df393e7c830ca31f1f758b95b93",
        ),
    ];

    /// Parses the signature of a request in which all headers are signed.
    fn parse(
        request: &SignedRequest<'_>,
        service: &str,
        hex: &str,
    ) -> Result<RequestSignature, AuthError> {
        let names: Vec<_> = request.headers.iter().map(|(name, _)| *name).collect();
        let fields = format!(
            "Credential=producer/20261226/eu-west-1/{service}/aws4_request, SignedHeaders={}, Signature={hex}",
            names.join(";")
        );
        RequestSignature::parse(&fields, request)
    }

    #[test]
    fn botocore_signatures_verify_until_any_part_is_changed() {
        for (request, service, hex) in SIGNED {
            let verify =
                |request, secret| parse(&request, service, hex).expect(service).verify(secret);
            assert!(verify(SignedRequest { ..request }, SECRET), "{service}");
            assert!(
                !verify(SignedRequest { ..request }, "another secret"),
                "{service}"
            );

            let other_host = |header| {
                if header == HOST {
                    ("host", "other")
                } else {
                    header
                }
            };
            let headers: Vec<_> = request.headers.iter().copied().map(other_host).collect();
            let path = format!("/x/..{}", request.path);

            for changed in [
                SignedRequest {
                    method: "DELETE",
                    ..request
                },
                SignedRequest {
                    path: &path,
                    ..request
                },
                SignedRequest {
                    query: "match=%23",
                    ..request
                },
                SignedRequest {
                    headers: &headers,
                    ..request
                },
                SignedRequest {
                    body: b"43",
                    ..request
                },
            ] {
                assert!(
                    !parse(&changed, service, hex).expect(service).verify(SECRET),
                    "{service}"
                );
            }
        }
    }

    #[test]
    fn a_signature_must_cover_the_host_and_the_body() {
        assert!(
            parse(
                &SignedRequest {
                    headers: &[DATE],
                    ..GET
                },
                "s3",
                ""
            )
            .is_err()
        );

        let headers = &[HOST, ("x-amz-content-sha256", UNSIGNED_PAYLOAD), DATE];
        assert!(parse(&SignedRequest { headers, ..GET }, "s3", "").is_ok());
        assert!(parse(&SignedRequest { headers, ..POST }, "s3", "").is_err());
    }

    #[test]
    fn a_signature_is_valid_for_fifteen_minutes_before_and_after_its_time() {
        let signature = parse(&GET, "s3", "").expect("well-formed");
        let signed = 1_798_252_200;
        let is_valid = |now| signature.check_time(now).is_ok();
        assert!(is_valid(signed - 900) && is_valid(signed + 900));
        assert!(!is_valid(signed - 901) && !is_valid(signed + 901));
    }
}
