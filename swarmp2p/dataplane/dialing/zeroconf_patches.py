"""A patch that keeps python-zeroconf from drawing its delays from the generator on which seeded training may depend."""

import random
from typing import Any

from zeroconf import Zeroconf, _core, _listener
from zeroconf._handlers.answers import MULTICAST_DELAY_RANDOM_INTERVAL, AnswerGroup
from zeroconf._handlers.multicast_outgoing_queue import MulticastOutgoingQueue

_rng = random.SystemRandom()


class _AnswerQueue(MulticastOutgoingQueue):
    """The library's queue, whose compiled `async_add` is bound to the global generator. Times are in milliseconds."""

    def __init__(self, responder: Zeroconf, min_delay: int, max_aggregation_delay: int) -> None:
        super().__init__(responder, min_delay, max_aggregation_delay)
        self._responder = responder
        self._min_delay = min_delay
        self._max_delay = min_delay + max_aggregation_delay

    def async_add(self, now: float, answers: dict[Any, Any]) -> None:
        delay = self._min_delay + _rng.randint(*MULTICAST_DELAY_RANDOM_INTERVAL)
        if not self.queue:
            assert self._responder.loop is not None
            self._responder.loop.call_later(delay / 1000, self.async_ready)
        elif now + delay <= self.queue[-1].send_after:
            self.queue[-1].answers.update(answers)
            return
        self.queue.append(AnswerGroup(now + delay, now + self._max_delay, answers))


def use_private_random_numbers() -> None:
    """Patch the responders that are created from now on. Remove this once the library has a generator of its own."""
    vars(_core).update(random=_rng, MulticastOutgoingQueue=_AnswerQueue)
    vars(_listener).update(random=_rng)
