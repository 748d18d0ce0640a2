"""Serves gcp-storage-emulator with the bucket `data`, and prints its port. It ends when its input is closed.

It needs its own process, because Arrow's client holds the GIL during some requests. The emulator's own server has one
thread, so a file that's open but not read to its end would block all other requests.

`/requests` returns the number of requests since it was last asked. After `/refuse`, downloads get status 400 until the
next `/wipe`.
"""

import logging
import sys
import threading
from contextlib import suppress
from functools import partial
from http.server import ThreadingHTTPServer
from io import BytesIO

from gcp_storage_emulator.handlers.buckets import create_bucket
from gcp_storage_emulator.server import RequestHandler
from gcp_storage_emulator.storage import Storage

STORAGE_LOCK = threading.Lock()


class Handler(RequestHandler):
    """Handles one request at a time, since the emulator isn't thread-safe, but sends the responses in parallel."""

    num_requests = 0
    is_refusing = False

    def do_GET(self) -> None:
        if self.path.startswith(("/refuse", "/wipe")):
            Handler.is_refusing = self.path == "/refuse"
        if self.path in ("/requests", "/refuse"):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(str(Handler.num_requests - 1).encode())
            Handler.num_requests = 0
        elif Handler.is_refusing and "alt=media" in self.path:
            self.send_error(400)
        else:
            super().do_GET()

    def handle(self) -> None:
        self.wfile = BytesIO()
        with suppress(ConnectionError):
            self.rfile.peek()
            with STORAGE_LOCK:
                super().handle()
            self.connection.sendall(self.wfile.getvalue())

    def parse_request(self) -> bool:
        Handler.num_requests += 1
        is_valid = super().parse_request()
        if is_valid and self.headers.get("Expect") == "100-continue":  # or curl waits a second before a large upload
            self.connection.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
        return is_valid


if __name__ == "__main__":
    logging.disable()  # it reports every missing object as an error
    storage = Storage(use_memory_fs=True)
    create_bucket("data", storage)
    ThreadingHTTPServer.request_queue_size = 128
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, storage))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port, flush=True)
    sys.stdin.read()
