"""A fake of Twilio's API, which can inject errors."""

import email.utils
import json
import threading
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

ACCEPTED = 201
NO_RESPONSE = "no response"
# Twilio's error for a recipient outside WhatsApp's 24-hour window.
OUTSIDE_WINDOW = 63016


class Post(NamedTuple):
    """A request to send a message, and its outcome."""

    form: dict
    outcome: int | str
    path: str
    authorization: str


class FakeTwilio(ThreadingHTTPServer):
    """Responds to the first messages with the outcomes in `faults`, and to all later ones with `outcome`."""

    def __init__(self, address, faults=()):
        super().__init__((address, 0), _Handler)
        self.posts = []
        self.faults = list(faults)
        self.outcome = ACCEPTED
        # The messages that phones have sent, the newest first.
        self.inbound = []
        self.inbound_polls = 0
        self.lock = threading.Lock()
        self.closed = threading.Event()
        # The settings of a consumer that uses this server.
        self.env = {
            "TWILIO_ACCOUNT_SID": "ACfake",
            "TWILIO_AUTH_TOKEN": "secret",
            "TWILIO_FROM_NUMBER": "+14155238886",
            "TWILIO_TO_NUMBER": "+34600000001",
            "TWILIO_BASE_URL": f"http://{address}:{self.server_port}",
        }
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.closed.set()
        self.shutdown()
        self.server_close()

    def receive(self, sender, body):
        """Adds a message from a phone, as https://www.twilio.com/docs/messaging/api/message-resource describes it."""
        message = {"sid": f"SM{len(self.inbound) + 10**9:032}", "direction": "inbound", "status": "received"}
        message |= {"from": f"whatsapp:{sender}", "to": f"whatsapp:{self.env['TWILIO_FROM_NUMBER']}", "body": body}
        self.inbound.insert(0, message | {"date_created": email.utils.formatdate(localtime=True), "error_code": None})

    def accepted(self):
        """Returns the form of each message that was accepted."""
        return [post.form for post in self.posts if post.outcome == ACCEPTED]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        server = self.server
        form = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        with server.lock:
            outcome = server.faults.pop(0) if server.faults else server.outcome
            server.posts.append(Post(form, outcome, self.path, self.headers.get("Authorization")))
        if outcome == NO_RESPONSE:
            server.closed.wait(60)
        elif outcome == ACCEPTED:
            self._respond(201, {"sid": f"SM{len(server.posts):032}", "status": "queued", "error_code": None})
        elif outcome == OUTSIDE_WINDOW:
            self._respond(400, {"code": outcome, "message": "outside the allowed window", "status": 400})
        else:
            self._respond(outcome, {"code": 20000 + outcome, "message": "fake", "status": outcome})

    def do_GET(self):
        query = dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(self.path).query))
        if query.get("To") == f"whatsapp:{self.server.env['TWILIO_FROM_NUMBER']}":
            self._respond(200, {"messages": self.server.inbound})
            self.server.inbound_polls += 1
            return
        # After a request without a response, the consumer checks whether the message was sent.
        messages = [
            {"to": form["To"], "from": form["From"], "body": form.get("Body", ""), "status": "sent", "sid": "SM0"}
            for form in self.server.accepted()
        ]
        self._respond(200, {"messages": messages})

    def _respond(self, status, body):
        data = json.dumps(body).encode()
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "1")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass
