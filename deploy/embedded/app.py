"""A web application whose replicas form a Raft group. See docs/embedded.md."""

import logging
import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import tenure

logging.basicConfig(level=logging.INFO)

coordinator = tenure.join(
    os.environ.get("TENURE_LISTEN", "0.0.0.0:7101"),
    discover=os.environ["TENURE_DISCOVER"],
    advertise=os.environ.get("TENURE_ADVERTISE"),
    cluster_id=os.environ.get("TENURE_CLUSTER_ID"),
    data_dir=os.environ["TENURE_DATA_DIR"],
    secret=Path(os.environ["TENURE_SECRET_FILE"]).read_text().strip(),
    # If all three voters close together, three spares must catch up in this time.
    drain_timeout=60,
)


@tenure.scheduled(coordinator, "refresh-prices", every=1)
def refresh_prices(due):
    print("refreshed under token", tenure.assert_leader().token, flush=True)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        # /ready paces a rollout. Once it has succeeded, it keeps succeeding, even if the Raft group is down.
        self.send_response(503 if self.path == "/ready" and not coordinator.rollout_ready() else 200)
        self.end_headers()

    def log_request(self, *args):
        """Keep the probes out of the log."""


server = ThreadingHTTPServer(("", int(os.environ.get("PORT", "8000"))), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()

# On SIGTERM, this finishes the current run and closes the coordinator, which hands this replica's vote to a spare.
tenure.serve(coordinator, refresh_prices)
