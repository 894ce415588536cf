//! A fake container engine on a socket of its own. It returns the responses that a test sets, so that
//! tests do not need the real engine. It sends events, and can be stopped and started again.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;

use serde_json::{Value, json};

#[derive(Default)]
struct EngineState {
    /// The response for each request path. The paths contain neither the API version nor the query.
    responses: BTreeMap<String, Value>,
    /// The bodies that are not JSON, by path.
    bodies: BTreeMap<String, Vec<u8>>,
    /// Paths that return an error.
    failing: BTreeSet<String>,
    /// Paths that never get a response.
    hanging: BTreeSet<String>,
    requests: Vec<String>,
    /// The past events, which are sent to each client as soon as it opens the event stream.
    past_events: Vec<String>,
    streams: Vec<UnixStream>,
}

#[derive(Default)]
struct SharedEngineState {
    state: Mutex<EngineState>,
    stopping: AtomicBool,
}

impl SharedEngineState {
    fn state(&self) -> MutexGuard<'_, EngineState> {
        self.state.lock().expect("no test thread panicked")
    }
}

pub struct FakeEngine {
    socket: PathBuf,
    shared: Arc<SharedEngineState>,
    accept_thread: Option<JoinHandle<()>>,
}

/// Returns an event as container engines write it. The fields `status` and `id` are omitted deliberately, because
/// engines no longer send them since API version 1.52.
pub fn event(action: &str, id: &str, nanos: u64, attributes: &Value) -> Value {
    json!({"Type": "container", "Action": action, "scope": "local", "time": nanos / 1_000_000_000,
        "timeNano": nanos, "Actor": {"ID": id, "Attributes": attributes}})
}

impl FakeEngine {
    pub fn start(dir: &Path, version: Value) -> Self {
        let shared = Arc::<SharedEngineState>::default();
        let socket = dir.join("engine.sock");
        let mut engine = Self {
            socket,
            shared,
            accept_thread: None,
        };
        engine.set_response("/version", version);
        engine.set_response("/containers/json", json!([]));
        engine.restart();
        engine
    }

    pub fn host(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    pub fn set_response(&self, path: &str, response: Value) {
        self.shared
            .state()
            .responses
            .insert(path.to_owned(), response);
    }

    /// Sets the body of a response as it is sent, in place of any JSON.
    pub fn set_body(&self, path: &str, body: Vec<u8>) {
        self.shared.state().bodies.insert(path.to_owned(), body);
    }

    /// Makes requests for a path fail from now on, as if something in the container engine were
    /// broken.
    pub fn fail(&self, path: &str) {
        self.shared.state().failing.insert(path.to_owned());
    }

    /// Makes requests for a path hang from now on, as if something in the container engine waited forever.
    pub fn hang(&self, path: &str) {
        self.shared.state().hanging.insert(path.to_owned());
    }

    /// Adds or replaces a container. The container's description consists of default fields and
    /// the fields in `inspected`.
    pub fn put(&self, id: &str, name: &str, inspected: Value) {
        let mut description = json!({"Id": id, "Name": format!("/{name}"),
            "Created": "2026-11-26T01:20:36.185443259Z", "RestartCount": 0,
            "State": {"Status": "running", "Running": true, "Pid": 0,
                "StartedAt": "2026-11-26T01:20:36.466780314Z"},
            "Config": {"Image": "nginx:1", "Labels": {}}});
        let overrides = inspected.as_object().expect("an object").clone();
        description
            .as_object_mut()
            .expect("an object")
            .extend(overrides);

        let listed = json!({"Id": id, "Names": [format!("/{name}")],
            "Image": description["Config"]["Image"], "State": description["State"]["Status"],
            "Labels": description["Config"]["Labels"]});
        self.set_response(&format!("/containers/{id}/json"), description);
        let mut state = self.shared.state();
        let list = state
            .responses
            .get_mut("/containers/json")
            .and_then(Value::as_array_mut);
        let list = list.expect("a list");
        list.retain(|entry| entry["Id"] != id);
        list.push(listed);
    }

    pub fn remove(&self, id: &str) {
        let mut state = self.shared.state();
        state.responses.remove(&format!("/containers/{id}/json"));
        let list = state
            .responses
            .get_mut("/containers/json")
            .and_then(Value::as_array_mut);
        list.expect("a list").retain(|entry| entry["Id"] != id);
    }

    /// Sets the past events. The fake engine sends them to each client that opens the event stream after this call.
    pub fn replay(&self, events: &[&Value]) {
        self.shared.state().past_events = events.iter().map(|event| chunk(event)).collect();
    }

    /// Sends an event to all clients that listen.
    pub fn emit(&self, action: &str, id: &str, nanos: u64, attributes: Value) {
        let chunk = chunk(&event(action, id, nanos, &attributes));
        for stream in &mut self.shared.state().streams {
            // Writing may fail, because the client of an earlier connection may have disconnected.
            let _ = stream.write_all(chunk.as_bytes());
        }
    }

    /// Returns the first line of each request.
    pub fn requests(&self) -> Vec<String> {
        self.shared.state().requests.clone()
    }

    /// Closes all connections and stops.
    pub fn stop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        let _ = UnixStream::connect(&self.socket);
        if let Some(accept_thread) = self.accept_thread.take() {
            accept_thread.join().expect("accepted");
        }
        let _ = std::fs::remove_file(&self.socket);
        for stream in self.shared.state().streams.drain(..) {
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
    }

    /// Starts again, with the same responses as before.
    pub fn restart(&mut self) {
        self.shared.stopping.store(false, Ordering::SeqCst);
        let listener = UnixListener::bind(&self.socket).expect("a socket");
        let shared = self.shared.clone();
        self.accept_thread = Some(std::thread::spawn(move || {
            for stream in listener.incoming() {
                if shared.stopping.load(Ordering::SeqCst) {
                    return;
                }
                let stream = stream.expect("a connection");
                let shared = shared.clone();
                std::thread::spawn(move || serve(stream, &shared));
            }
        }));
    }
}

impl Drop for FakeEngine {
    fn drop(&mut self) {
        self.stop();
    }
}

fn chunk(event: &Value) -> String {
    let line = format!("{event}\n");
    format!("{:x}\r\n{line}\r\n", line.len())
}

fn serve(mut stream: UnixStream, shared: &SharedEngineState) {
    let mut reader = BufReader::new(stream.try_clone().expect("a clone"));
    let mut request_line = String::new();
    if reader.read_line(&mut request_line).unwrap_or(0) == 0 {
        return;
    }

    let mut line = String::new();
    while reader.read_line(&mut line).is_ok_and(|read| read > 2) {
        line.clear();
    }
    let request_line = request_line.trim().trim_end_matches(" HTTP/1.1").to_owned();
    let path = request_line
        .split(' ')
        .nth(1)
        .unwrap_or_default()
        .split('?')
        .next()
        .unwrap_or_default();
    let path = match path
        .strip_prefix("/v1.")
        .and_then(|rest| rest.split_once('/'))
    {
        Some((_, rest)) => format!("/{rest}"),
        None => path.to_owned(),
    };

    let (response, failing, hanging) = {
        let mut state = shared.state();
        state.requests.push(request_line);
        let json = || {
            state
                .responses
                .get(&path)
                .map(|json| json.to_string().into_bytes())
        };
        let response = state.bodies.get(&path).cloned().or_else(json);
        (
            response,
            state.failing.contains(&path),
            state.hanging.contains(&path),
        )
    };

    if hanging {
        // Waits until the client closes the connection.
        let _ = reader.read_to_end(&mut Vec::new());
        return;
    }

    if path == "/events" {
        let headers = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n";
        // The lock is taken first, so that a client that has received the headers misses no event.
        let mut state = shared.state();
        stream.write_all(headers.as_bytes()).expect("written");
        stream
            .write_all(state.past_events.concat().as_bytes())
            .expect("written");
        state.streams.push(stream);
        drop(state);
        // Waits until the client closes the connection.
        let _ = reader.read_to_end(&mut Vec::new());
        return;
    }

    let (status, body) = match response {
        _ if failing => (
            "500 Internal Server Error",
            br#"{"message": "layer does not exist"}"#.to_vec(),
        ),
        Some(body) => ("200 OK", body),
        None => (
            "404 Not Found",
            br#"{"message": "No such container"}"#.to_vec(),
        ),
    };
    let headers = format!(
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let _ = stream.write_all(&[headers.into_bytes(), body].concat());
}
