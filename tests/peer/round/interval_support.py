"""Helpers that `test_interval.py` shares with other tests."""

from tests.peer.swarm_support import Average


class Counting(Average):
    """Knows what it was asked for."""

    def __init__(self) -> None:
        super().__init__(3.0)
        self.calls: list[int] = []

    def train(self, interval: int) -> None:
        self.calls.append(interval)
        super().train(interval)
