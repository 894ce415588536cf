//! Newtypes for numeric ids and positions, so that they cannot be confused.
//!
//! The worst error would be to use a Raft index as an offset. They are *not* the same: the Raft log also holds
//! membership changes and blank entries, which have an index but hold no record.

use std::fmt;

macro_rules! numeric_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the wrapped integer.
            pub const fn get(self) -> $inner {
                self.0
            }

            /// Returns the next value.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }
    };
}

numeric_id!(
    /// The position of a record in its partition. It starts at 0, increases by one with each record, and is never
    /// reused.
    Offset(u64)
);
numeric_id!(
    /// The position of an entry in a partition's Raft log.
    RaftIndex(u64)
);
numeric_id!(
    /// A Raft term. Each term has at most one leader.
    Term(u64)
);
numeric_id!(
    /// The id of a partition. Ids start at 0.
    PartitionId(u32)
);
numeric_id!(
    /// The id of a broker in the cluster. Ids start at 1.
    BrokerId(u64)
);

impl Offset {
    /// An offset after every record. As the end of a range, it sets no limit.
    pub const MAX: Self = Self(u64::MAX);
}

impl RaftIndex {
    /// An index after every entry. As the end of a range, it sets no limit.
    pub const MAX: Self = Self(u64::MAX);
}
