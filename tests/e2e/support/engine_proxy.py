"""A proxy in front of the real Docker engine, for faults of the engine that cannot be caused at will."""

import contextlib
import os
import socket
import socketserver
import threading


def read_head(file):
    """Returns the first line and the headers of an HTTP message."""
    head = b""
    while (line := file.readline()).strip():
        head += line
    return head + line


class EngineProxy(socketserver.ThreadingUnixStreamServer):
    """Forwards requests, and notes their paths in `paths`.

    Docker sends each event and each line of a log as one chunk. `replace(path, chunk)` returns what is sent for it.
    """

    daemon_threads = True

    def __init__(self, socket_path):
        super().__init__(str(socket_path), EngineHandler)
        self.address = f"unix://{socket_path}"
        self.paths = []
        self.replace = lambda path, chunk: chunk
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()


class EngineHandler(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(ConnectionError), socket.socket(socket.AF_UNIX) as engine:
            engine.connect(os.environ.get("DOCKER_HOST", "/var/run/docker.sock").removeprefix("unix://"))
            if request := read_head(self.rfile).strip():
                path = request.split()[1].decode()
                self.server.paths.append(path)
                engine.sendall(request + b"\r\nConnection: close\r\n\r\n")
                self.forward_response(path, engine.makefile("rb"))

    def forward_response(self, path, response):
        head = read_head(response)
        self.wfile.write(head)
        if b"chunked" not in head:
            self.wfile.write(response.read())
            return

        while size := int(response.readline() or "0", 16):
            chunk = self.server.replace(path, response.read(size))
            response.readline()
            if chunk:
                self.wfile.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))
        self.wfile.write(b"0\r\n\r\n")
