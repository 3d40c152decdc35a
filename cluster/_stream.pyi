from collections.abc import Callable
from typing import Any, TypeVar

_Stream = TypeVar("_Stream", bound=PeerTraffic)

class Traffic:
    transport: Any
    reason: str | None
    heard_at: float

class ClientTraffic(Traffic):
    _budget: Any
    def __init__(self, clock: Callable[[], float], budget: Any, small_bytes: int) -> None: ...
    def write(self, data: bytes) -> None: ...
    def data_received(self, data: bytes) -> None: ...

class PeerTraffic(Traffic):
    peer: str
    def __init__(self, clock: Callable[[], float], peer: str, sink: Any, frame_max: int) -> None: ...
    def write(self, frames: bytes) -> bool: ...
    def data_received(self, data: bytes) -> None: ...

class LiveStreams(dict[str, _Stream]):
    def send_encoded(self, peer: str, frame: bytes) -> bool: ...
