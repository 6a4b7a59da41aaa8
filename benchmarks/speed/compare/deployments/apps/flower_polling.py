"""The exchange of messages that the benchmarks' Flower apps share. It is copied into each app, beside `workload.py`."""

import time
from collections.abc import Iterable

from flwr.app import Message
from flwr.serverapp import Grid

POLL_INTERVAL = 0.2
"""Seconds between two requests for replies. `Strategy.start` would wait for 3 seconds."""


def send_and_receive(grid: Grid, messages: Iterable[Message]) -> list[Message]:
    """Send `messages`, and return all replies as soon as they have arrived."""
    pending = set(grid.push_messages(messages))
    replies: list[Message] = []
    while pending:
        time.sleep(POLL_INTERVAL)
        replies += grid.pull_messages(pending)
        pending -= {reply.metadata.reply_to_message_id for reply in replies}
    return replies
