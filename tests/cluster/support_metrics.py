"""Raft groups whose nodes serve metrics, and helpers to scrape them."""

from __future__ import annotations

import urllib.error
import urllib.request
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.support.nodes import NodeGroup, free_ports

Samples = dict[tuple[str, str], float]


def fetch(url: str) -> str:
    """Return the body of a URL. An error response is closed first, to avoid a ResourceWarning in a later test."""
    try:
        with urllib.request.urlopen(url, timeout=20) as page:
            return str(page.read(), "utf-8")
    except urllib.error.HTTPError as refused:
        refused.close()
        raise


def scrape(address: str) -> Samples:
    """Return the samples, keyed by the metric name without its prefix and the concatenated label values."""
    families = list(text_string_to_metric_families(fetch(f"http://{address}/metrics")))
    assert all(family.documentation for family in families)
    return {
        (sample.name.removeprefix("tenure_"), "".join(sample.labels.values())): sample.value
        for family in families
        for sample in family.samples
    }


class MeteredGroup(NodeGroup):
    """A group whose nodes serve metrics. ``metrics`` maps each node's address to its metrics address."""

    def __init__(self, directory: Path, size: int = 3, names: str = "") -> None:
        super().__init__(directory, size)
        ports = free_ports(size)
        self.metrics = {node.address: f"127.0.0.1:{port}" for node, port in zip(self.nodes, ports, strict=True)}
        for node in self.nodes:
            node.options = (*node.options, "--metrics", self.metrics[node.address], "--metrics-names", names)

    def scrape(self) -> dict[str, Samples]:
        """Scrape all running nodes and return their samples by node address."""
        return {node.address: scrape(self.metrics[node.address]) for node in self.nodes if node.alive}

    def leading(self, name: str) -> float | None:
        """Return ``tenure_leading`` for this name summed over all nodes, or None if no node exports it."""
        found = [samples["leading", name] for samples in self.scrape().values() if ("leading", name) in samples]
        return sum(found) if found else None


def probe(port: int, path: str) -> int | None:
    """Return the HTTP status, or None if there is no response."""
    try:
        fetch(f"http://127.0.0.1:{port}{path}")
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return None
    return 200
