"""What the end-to-end tests share: a shell, a receiver of notifications, and waiting for a condition."""

import os
import shlex
import signal
import subprocess
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = [ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug" / name for name in ("aklight", "stress")]
JOBS_PROGRAM = ROOT / os.environ.get("CARGO_TARGET_DIR", "crates/jobs/target") / "debug/aklight-jobs"
# Checked once, because `.ci/run` may still be building the program in the background.
HAS_JOBS_PROGRAM = JOBS_PROGRAM.exists()


def run(*command, check=True, **options):
    """Runs a command, and returns its standard output."""
    result = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert not check or result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout


def wait_for(condition, timeout=90):
    """Calls `condition` until it returns a true value without a failed assertion, and returns that value."""
    deadline = time.monotonic() + timeout
    while True:
        is_last = time.monotonic() > deadline
        try:
            value = condition()
            assert value, f"still {value!r} after {timeout} s"
            return value
        except AssertionError:
            if is_last:
                raise
        time.sleep(0.5)


class Shell:
    """One bash process, so that variables and aliases last from one script to the next, as in a terminal."""

    def __init__(self, directory, scratch):
        self.directory, self.scratch = directory, scratch
        self.process = subprocess.Popen(
            ["bash", "--norc"], cwd=directory, stdin=subprocess.PIPE, text=True, start_new_session=True
        )
        self.process.stdin.write("shopt -s expand_aliases; set -o pipefail\n")

    def run(self, script, timeout=300):
        """Runs a script, and returns its standard output. Fails if any command of the script fails."""
        source, output, errors, failures, done = (
            self.scratch / name for name in ("script", "output", "errors", "failures", "done")
        )
        done.unlink(missing_ok=True)
        failures.write_text("")
        # `set -e` would end the shell. The trap records each command at which it would have done so.
        record = f'echo "exit code $?: $BASH_COMMAND" >>{failures}'
        source.write_text(f"trap {shlex.quote(record)} ERR\n{script}\ntrap - ERR\n")
        self.process.stdin.write(f"source {source} </dev/null >{output} 2>{errors}; touch {done}\n")
        self.process.stdin.flush()
        deadline = time.monotonic() + timeout
        while not done.exists():
            if time.monotonic() > deadline:
                # The shell still runs the script, so no later script could be trusted.
                self.close()
                raise TimeoutError(f"{script}\n{errors.read_text()[-3000:]}")
            time.sleep(0.05)
        assert not failures.read_text(), f"{failures.read_text()}{errors.read_text()[-3000:]}"
        return output.read_text()

    def close(self):
        """Kills the shell and all that it has started."""
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


@dataclass
class Request:
    """An HTTP request that a `Receiver` got. `time` is in Unix seconds."""

    time: float
    path: str
    text: str


class Receiver(ThreadingHTTPServer):
    """An HTTP server in place of ntfy, Twilio and a heartbeat service, none of which a test can reach."""

    def __init__(self, address):
        super().__init__((address, 0), ReceiverHandler)
        self.requests = []
        self.url = f"http://{address}:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def texts(self, path):
        """Returns the title and the body of each request so far whose path contains `path`."""
        return [request.text for request in self.requests if path in request.path]


class ReceiverHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        self.server.requests.append(Request(time.time(), self.path, f"{self.headers.get('Title', '')} {body}".strip()))
        # Twilio's response to a message that it has accepted. The other services need only the status.
        response = b'{"sid": "SM1", "status": "queued"}'
        self.send_response(201)
        self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)

    do_GET = do_POST

    def log_message(self, *_):
        pass
