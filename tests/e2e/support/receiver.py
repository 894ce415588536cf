"""An HTTP server that records the notifications sent to it."""

import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@dataclass
class Request:
    """An HTTP request that a `Receiver` got. `time` is in Unix seconds."""

    time: float
    path: str
    text: str


class Receiver(ThreadingHTTPServer):
    """A fake of ntfy, a webhook and a heartbeat service, none of which a test can reach."""

    def __init__(self, address):
        super().__init__((address, 0), ReceiverHandler)
        self.requests = []
        # The status for some paths. Their requests are in `refused`.
        self.statuses = {}
        self.refused = []
        self.url = f"http://{address}:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def texts(self, path):
        """Returns the title and the body of each request so far whose path contains `path`."""
        return [request.text for request in self.requests if path in request.path]


class ReceiverHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        request = Request(time.time(), self.path, f"{self.headers.get('Title', '')} {body}".strip())
        status = self.server.statuses.get(self.path, 200)
        (self.server.requests if status == 200 else self.server.refused).append(request)
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_POST

    def log_message(self, *_):
        pass
