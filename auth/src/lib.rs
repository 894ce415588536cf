//! Decides who a client is and what it may do. This crate is independent of network protocols and of storage.
//!
//! ```text
//! cluster.secret ─▶ secret ─┬─▶ authority   certificates for TLS
//!                           ├─▶ token       JWTs: access tokens, sessions of the page, login links
//!                           └─▶ the secrets of keys
//! the metadata ───▶ directory (accounts, their rights, sessions)
//!
//! credential ─▶ gate ─▶ Caller ─▶ rights, now ─▶ the store
//!                 └────────┴────▶ audit
//! ```
//!
//! Only the [`Gate`] creates a [`Caller`], and the store requires a `Caller` for every client request. A `Caller` does
//! not hold rights. It looks them up whenever they are needed, so a revocation also reaches open connections.

mod account;
mod audit;
mod authority;
mod built_in;
mod caller;
mod denial;
mod directory;
mod gate;
mod ids;
mod known;
mod machine;
mod manage;
mod password;
mod restored;
mod rights;
mod secret;
mod sigv4;
mod throttle;
mod token;

pub use account::{Account, AccountKind, AccountLimits, CONSUMER_KEY, PRODUCER_KEY, ROOT};
pub use audit::{AUDIT_TOPIC, AuditEntry};
pub use authority::Issued;
pub use built_in::BUILT_IN_KEYS;
pub use caller::Caller;
pub use denial::Denial;
pub use directory::{Directory, DirectoryChange, Session};
pub use gate::{Attempt, Credential, Gate, GateConfig, LOGINS_A_MINUTE, UsedLink};
pub use manage::{AccountEdit, NewSession};
pub use restored::RestoredAccess;
pub use rights::{Grant, Permission, Rights};
pub use secret::{SECRET_FILE, SecretError, Secrets};
pub use sigv4::{SIGV4_SCHEME, Signature, SignedRequest};
pub use throttle::{CountedConnection, network};
pub use token::{ACCESS_SECONDS, LINK_SECONDS, SESSION_SECONDS};
