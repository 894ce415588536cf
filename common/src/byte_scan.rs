//! Vectorized byte scans, for example to test whether a text contains a character that must be escaped.
//!
//! The loops have no branches and work on bytes only, so the compiler can vectorize them. If the length is not a
//! multiple of sixteen, the last block overlaps the block before it, and some bytes are tested twice. This is faster
//! than testing the leftover bytes one by one, which would take as long as testing all the full blocks.

/// The number of bytes that are tested together. Every supported processor can compare 16 bytes with one SIMD
/// instruction.
const LANES: usize = 16;

/// Whether `predicate` is false for every byte.
#[inline]
pub fn has_none(bytes: &[u8], predicate: impl Fn(u8) -> bool + Copy) -> bool {
    let any = |bytes: &[u8]| {
        bytes
            .iter()
            .fold(0, |any, byte| any | u8::from(predicate(*byte)))
    };
    if let Some(last) = bytes.last_chunk::<LANES>() {
        let (blocks, _) = bytes.as_chunks::<LANES>();
        return any(blocks.as_flattened()) | any(last) == 0;
    }

    match (bytes.first_chunk::<8>(), bytes.last_chunk::<8>()) {
        (Some(first), Some(last)) => any(first) | any(last) == 0,
        _ => any(bytes) == 0,
    }
}

/// Whether `predicate` is false for every pair of adjacent bytes.
#[inline]
pub fn has_no_pair(bytes: &[u8], predicate: impl Fn(u8, u8) -> bool + Copy) -> bool {
    let any = |firsts: &[u8], seconds: &[u8]| {
        let pairs = firsts.iter().zip(seconds);
        pairs.fold(0, |any, (first, second)| {
            any | u8::from(predicate(*first, *second))
        })
    };
    let (Some((_, seconds)), Some((_, firsts))) = (bytes.split_first(), bytes.split_last()) else {
        return true;
    };

    let (blocks, rest) = firsts.as_chunks::<LANES>();
    let (second_blocks, seconds_rest) = seconds.as_chunks::<LANES>();
    let any_in_blocks = any(blocks.as_flattened(), second_blocks.as_flattened());
    let any_in_last = match (firsts.last_chunk::<LANES>(), seconds.last_chunk::<LANES>()) {
        (Some(firsts), Some(seconds)) => any(firsts, seconds),
        _ => any(rest, seconds_rest),
    };
    any_in_blocks | any_in_last == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_is_tested() {
        for len in 0..70 {
            let mut bytes = vec![b'a'; len];
            assert!(has_none(&bytes, |byte| byte == b'/'));
            for index in 0..len {
                bytes[index] = b'/';
                assert!(!has_none(&bytes, |byte| byte == b'/'), "{index} of {len}");
                assert!(has_no_pair(&bytes, |one, other| one == b'/' && other == b'/'));
                if index > 0 {
                    bytes[index - 1] = b'/';
                    assert!(!has_no_pair(&bytes, |one, other| one == b'/' && other == b'/'));
                    bytes[index - 1] = b'a';
                }
                bytes[index] = b'a';
            }
        }
    }
}
