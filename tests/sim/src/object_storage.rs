//! The simulated object store, which all brokers share. It outlives their crashes, and can fail.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use aklight_store::ObjectStorage;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::injected_bugs::InjectedBug;
use crate::rng::SeededRng;
use crate::trace::Trace;

/// An object store in memory.
#[derive(Clone)]
pub struct SimObjectStorage {
    state: Arc<Mutex<ObjectState>>,
    trace: Trace,
    bug: Option<InjectedBug>,
}

struct ObjectState {
    objects: BTreeMap<String, Bytes>,
    rng: SeededRng,
    /// One of this many requests fails; 0 if none does.
    failing_one_in: u64,
    uploads: u64,
    /// The objects that are not durable, because of the injected bug `deleted-before-upload`.
    volatile: Vec<String>,
}

impl SimObjectStorage {
    pub fn new(seed: u64, trace: Trace, bug: Option<InjectedBug>) -> Self {
        let (objects, failing_one_in, uploads, volatile) = Default::default();
        let state = ObjectState {
            objects,
            rng: SeededRng::for_component(seed, "objects"),
            failing_one_in,
            uploads,
            volatile,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            trace,
            bug,
        }
    }

    /// Makes one of `one_in` requests fail, or none with 0. A failing upload may store the object, or a corrupt one.
    pub fn set_failing(&self, one_in: u64) {
        self.state.lock().failing_one_in = one_in;
    }

    /// Drops the objects that are not durable.
    pub fn lose_volatile(&self) {
        let state = &mut *self.state.lock();
        for key in state.volatile.drain(..) {
            state.objects.remove(&key);
        }
    }

    pub fn uploads(&self) -> u64 {
        self.state.lock().uploads
    }
}

impl ObjectState {
    fn check(&mut self) -> io::Result<()> {
        let fails = self.failing_one_in > 0 && self.rng.one_in(self.failing_one_in);
        if fails {
            Err(io::Error::other("the simulated object store fails"))
        } else {
            Ok(())
        }
    }
}

impl ObjectStorage for SimObjectStorage {
    fn put(&self, key: &str, content: &mut dyn Read) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes)?;
        state.check()?;
        if !state.objects.contains_key(key) && state.check().is_err() {
            bytes[0] ^= 1;
        }

        self.trace
            .record("upload", &[u64::from(crc32c::crc32c(&bytes))]);
        self.trace.log(format_args!("upload of {key}"));
        state.objects.insert(key.to_owned(), bytes.into());
        state.uploads += 1;
        if self.bug == Some(InjectedBug::DeletedBeforeUpload) {
            state.volatile.push(key.to_owned());
        }
        state.check()
    }

    fn get(&self, key: &str, range: Range<u64>) -> io::Result<Bytes> {
        let mut state = self.state.lock();
        state.check()?;
        let object = state
            .objects
            .get(key)
            .filter(|object| range.end <= object.len() as u64)
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(object.slice(range.start as usize..range.end as usize))
    }

    fn delete(&self, key: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check()?;
        self.trace.log(format_args!("deletion of {key}"));
        state.objects.remove(key);
        Ok(())
    }

    fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let mut state = self.state.lock();
        let prefix = format!("{directory}/");
        state.check()?;
        let names = state
            .objects
            .keys()
            .filter_map(|key| key.strip_prefix(&prefix)?.split('/').next());
        Ok(names
            .map(str::to_owned)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect())
    }
}
