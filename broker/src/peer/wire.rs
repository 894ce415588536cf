//! Converts messages and responses to and from their form on the wire.
//!
//! The types are generated from `proto/peer.proto` and kept in `proto/peer.rs`. Bodies are [`Bytes`], so a received
//! body is a slice of the bytes that were read, not a copy.

use aklight_store::transport::{Envelope as Message, MESSAGE_BYTES_MAX, PeerError};
use bytes::Bytes;

use self::generated::reply::Answer;
pub(super) use self::generated::{Envelope, Reply, peer_client, peer_server};

#[expect(clippy::allow_attributes_without_reason, reason = "tonic wrote it")]
mod generated {
    include!(concat!(env!("CARGO_MANIFEST_DIR"), "/proto/peer.rs"));
}

impl From<Message> for Envelope {
    fn from(message: Message) -> Self {
        let Message { version, cluster, from, to, group, kind, body } = message;
        Self { version, cluster, from, to, group, kind, body }
    }
}

impl From<Envelope> for Message {
    fn from(envelope: Envelope) -> Self {
        let Envelope { version, cluster, from, to, group, kind, body } = envelope;
        Self { version, cluster, from, to, group, kind, body }
    }
}

impl From<Result<Bytes, PeerError>> for Reply {
    fn from(response: Result<Bytes, PeerError>) -> Self {
        let response = match response {
            Ok(body) if body.len() > MESSAGE_BYTES_MAX => {
                Answer::Unknown(too_long("the response", body.len()))
            }
            Ok(body) => Answer::Body(body),
            Err(PeerError::Refused(reason)) => Answer::Refused(reason),
            Err(PeerError::Unreachable(reason)) => Answer::Unknown(reason),
        };
        Self { answer: Some(response) }
    }
}

impl From<Reply> for Result<Bytes, PeerError> {
    fn from(reply: Reply) -> Self {
        match reply.answer {
            Some(Answer::Body(body)) => Ok(body),
            Some(Answer::Refused(reason)) => Err(PeerError::Refused(reason)),
            Some(Answer::Unknown(reason)) => Err(PeerError::Unreachable(reason)),
            None => Err(PeerError::Unreachable(
                "its response is of a kind that this release does not know".to_owned(),
            )),
        }
    }
}

/// Rejects a message that is too long for other brokers, before any of it is sent.
pub(super) fn check_length(message: &Message) -> Result<(), PeerError> {
    let length = message.body.len();
    if length > MESSAGE_BYTES_MAX {
        return Err(PeerError::Refused(too_long("the message", length)));
    }
    Ok(())
}

fn too_long(what: &str, length: usize) -> String {
    format!("{what} has {length} bytes, but brokers send each other at most {MESSAGE_BYTES_MAX}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    fn bytes() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from)
    }

    prop_compose! {
        fn message()(
            version: u32, cluster in ".{0,40}", from: u64, to: u64, group: u32, kind: u32,
            body in bytes(),
        ) -> Message {
            Message { version, cluster, from, to, group, kind, body }
        }
    }

    fn response() -> impl Strategy<Value = Result<Bytes, PeerError>> {
        prop_oneof![
            bytes().prop_map(Ok),
            ".{0,40}".prop_map(|reason| Err(PeerError::Refused(reason))),
            ".{0,40}".prop_map(|reason| Err(PeerError::Unreachable(reason))),
        ]
    }

    proptest! {
        #[test]
        fn a_message_is_read_as_it_was_written(message in message()) {
            let written = Envelope::from(message.clone()).encode_to_vec();
            let read = Envelope::decode(Bytes::from(written)).expect("readable");
            prop_assert_eq!(Message::from(read), message);
        }

        #[test]
        fn a_response_is_read_as_it_was_written(response in response()) {
            let written = Reply::from(response.clone()).encode_to_vec();
            let read = Reply::decode(Bytes::from(written)).expect("readable");
            prop_assert_eq!(Result::from(read), response);
        }
    }

    #[test]
    fn a_body_is_a_slice_of_what_was_read() {
        let body = Bytes::from(vec![7; 1000]);
        let read = Bytes::from(Reply::from(Ok(body.clone())).encode_to_vec());
        let range = read.as_ptr_range();
        let found = Result::from(Reply::decode(read.clone()).expect("readable")).expect("a body");
        assert_eq!(found, body);
        assert!(range.contains(&found.as_ptr()), "it was copied");
    }

    #[test]
    fn fields_of_a_later_release_are_skipped() {
        let mut written = Reply::from(Ok(Bytes::from_static(b"now"))).encode_to_vec();
        written.extend([0xFA, 0x07, 2, b'h', b'i']); // field 127, two bytes
        let read = Reply::decode(Bytes::from(written)).expect("readable");
        assert_eq!(Result::from(read), Ok(Bytes::from_static(b"now")));
    }

    #[test]
    fn a_response_of_an_unknown_kind_has_an_unknown_outcome() {
        let read =
            Reply::decode(Bytes::from_static(&[0xFA, 0x07, 2, b'h', b'i'])).expect("readable");
        assert!(matches!(Result::from(read), Err(PeerError::Unreachable(_))));
    }

    #[test]
    fn a_response_that_is_too_long_has_an_unknown_outcome() {
        let read = Reply::from(Ok(Bytes::from(vec![0; MESSAGE_BYTES_MAX + 1])));
        let Err(PeerError::Unreachable(reason)) = Result::from(read) else { panic!("it passed") };
        assert!(reason.contains(&MESSAGE_BYTES_MAX.to_string()), "{reason}");
    }
}
