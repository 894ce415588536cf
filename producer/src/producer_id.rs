//! Producer ids, by which a broker distinguishes the processes that send records.
//!
//! A broker deduplicates records by its producer id and its sequence number. The name that a user gives a producer
//! cannot be that id, because it is not unique. Host names such as `localhost` are common, and a cloned host has the
//! name, the spool and the clock of its original. If two processes used the same id, the broker would treat the records
//! of one process as duplicates of the other's records.
//!
//! Every process therefore generates a random producer id, `NAME.RANDOM`. This needs no file and no clock. The process
//! numbers its records from 1, unless records are left in the spool. In that case, it continues after the highest
//! number in the spool.
//!
//! Records that a process leaves in the spool keep their producer id. The next process sends them first. It uses the
//! old producer id for them, because a broker may have stored some of them already. Because the id is kept, the
//! records of a cloned spool are also stored only once.

use std::sync::Arc;

use aklight_common::limits::CLIENT_ID_BYTES_MAX;

/// The number of hexadecimal digits in the random part of a producer id. It is large enough that, in practice, two
/// processes never get the same random part.
const RANDOM_DIGITS: usize = 16;

/// Returns a new producer id, `NAME.RANDOM`, which identifies one process of the producer `name` to the brokers.
pub fn generate(name: &str) -> Arc<str> {
    let name_len = name.floor_char_boundary(CLIENT_ID_BYTES_MAX - RANDOM_DIGITS - 1);
    let name = &name[..name_len];
    let random = rand::random::<u64>();
    format!("{name}.{random:0RANDOM_DIGITS$x}").into()
}

/// Whether two producer ids were generated for the same name.
pub(crate) fn has_same_name(id: &str, other: &str) -> bool {
    let name_of = |id| str::rsplit_once(id, '.').map(|(name, _random)| name);
    name_of(id) == name_of(other)
}

#[cfg(test)]
mod tests {
    use aklight_protocol::wire::command::check_client_id;

    use super::*;

    #[test]
    fn generated_ids_are_unique_and_valid() {
        for name in ["p".to_owned(), "é".repeat(64)] {
            let one = generate(&name);
            let two = generate(&name);
            assert_ne!(one, two);
            assert!(has_same_name(&one, &two) && !has_same_name(&one, &generate("p.q")));
            assert_eq!(check_client_id(one.as_bytes()), Ok(&*one));
        }
    }
}
