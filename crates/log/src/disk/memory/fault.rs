//! The faults of a disk in memory: which operations fail.

use std::io;
use std::path::Path;

use super::op::DiskOp;

/// The faults that a test has set, each of which makes disk operations fail.
#[derive(Default)]
pub(super) struct Faults {
    one_shot: Vec<OneShotFault>,
    permanent: Vec<PermanentFault>,
    /// The number of operations after which everything fails.
    operations_left: Option<usize>,
}

/// A fault that makes one operation fail.
struct OneShotFault {
    kind: &'static str,
    name_contains: String,
    operations_before: usize,
    error: io::ErrorKind,
}

/// A fault that makes every matching operation fail until it is removed.
#[derive(Clone)]
struct PermanentFault {
    /// The kinds of operations that fail; empty for all kinds.
    kinds: &'static [&'static str],
    path_contains: String,
    error: io::ErrorKind,
}

impl Faults {
    pub(super) fn add_one_shot(
        &mut self,
        kind: &'static str,
        name_contains: &str,
        operations_before: usize,
        error: io::ErrorKind,
    ) {
        let name_contains = name_contains.to_owned();
        self.one_shot.push(OneShotFault { kind, name_contains, operations_before, error });
    }

    pub(super) fn add_permanent(
        &mut self,
        kinds: &'static [&'static str],
        path_contains: &str,
        error: io::ErrorKind,
    ) {
        self.permanent.push(PermanentFault {
            kinds,
            path_contains: path_contains.to_owned(),
            error,
        });
    }

    pub(super) fn stop_after(&mut self, operations: usize) {
        self.operations_left = Some(operations);
    }

    /// Returns the faults that remain after a restart: a broken disk stays broken.
    pub(super) fn after_restart(&self) -> Self {
        Self { permanent: self.permanent.clone(), ..Self::default() }
    }

    /// Returns an error if a fault applies to this operation on this path.
    pub(super) fn check(&mut self, op: &DiskOp, path: &Path) -> io::Result<()> {
        if let Some(left) = &mut self.operations_left {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::other("the power is off"))?;
        }
        if self.one_shot.is_empty() && self.permanent.is_empty() {
            return Ok(());
        }
        let text = op.to_string();
        let failed = |error| Err(io::Error::new(error, format!("injected fault: {text}")));
        let mut due = None;
        for (position, fault) in self.one_shot.iter_mut().enumerate() {
            if fault.kind != op.kind() || !text.contains(&fault.name_contains) {
                continue;
            }
            if fault.operations_before == 0 {
                due = Some(position);
                break;
            }
            fault.operations_before -= 1;
        }
        if let Some(position) = due {
            return failed(self.one_shot.remove(position).error);
        }
        let path = path.to_string_lossy();
        let mut permanent = self.permanent.iter();
        match permanent.find(|fault| fault.matches(op, &path)) {
            Some(fault) => failed(fault.error),
            None => Ok(()),
        }
    }
}

impl PermanentFault {
    fn matches(&self, op: &DiskOp, path: &str) -> bool {
        (self.kinds.is_empty() || self.kinds.contains(&op.kind()))
            && path.contains(&self.path_contains)
    }
}
