"""The source check that tells a comparison of clients from code that logs them or judges each one alone."""

import ast
from textwrap import indent

import pytest

from swarmp2p import ConfigError
from swarmp2p.adapters.flower.comparisons import compares_clients, require_no_client_comparison

MEDIAN = "limit = 2 * np.median([norm(r) for r in replies])\n"


def override(before="", after=""):
    body = f"{before}\nmodel, metrics = super().aggregate_train(n, replies)\n{after}\nreturn model, metrics"
    return ast.parse(f"def aggregate_train(self, n, replies):\n{indent(body, '    ')}").body[0]


@pytest.mark.parametrize(
    "code",
    [
        MEDIAN + "replies = [r for r in replies if norm(r) <= limit]",
        MEDIAN + "replies = list(filter(lambda r: norm(r) <= limit, replies))",
        MEDIAN + "def is_near(r): return norm(r) <= limit\nreplies = filter(is_near, replies)",
        MEDIAN + "kept = []\nfor r in replies:\n if norm(r) > limit: continue\n kept.append(r)\nreplies = kept",
        MEDIAN + "for r in list(replies):\n if norm(r) > limit: replies.remove(r)",
        MEDIAN + "for i, r in enumerate(replies):\n if norm(r) > limit: del replies[i]",
        MEDIAN + "for r in replies:\n content = r.content\n content['arrays'] = clip(r, limit)",
        "self.norms = []\nfor r in replies: self.norms.append(norm(r))\nfor r in replies: r.n *= max(self.norms)",
        "total = 0\nfor r in replies: total += r.loss\nreplies = [r for r in replies if r.loss < total / 2]",
        "replies = [r for r in replies if distance(r, replies[0]) < 1]",
        "try: replies: list = self.drop_outliers(replies)\nfinally: pass",
        "if spread(replies) > 1: return self.previous, None",
    ],
)
def test_a_comparison_before_the_aggregation_is_found(code):
    assert compares_clients(override(before=code))


@pytest.mark.parametrize("action", ["model = self.previous", "return None, None"])
def test_a_comparison_that_discards_the_model_is_found(action):
    assert compares_clients(override(after=f"if spread(replies) > 1: {action}"))


@pytest.mark.parametrize("place", ["before", "after"])
@pytest.mark.parametrize(
    "code",
    [
        "replies = sorted(replies, key=node_id)\nself.tracker.track(replies)",
        "if not replies or len(replies) < 2 or all(r.has_error() for r in replies): return None, None",
        "replies = [r for r in replies if not r.has_error()]",
        "late = [r.is_late for r in replies]\nreplies = [r for i, r in enumerate(replies) if not late[i]]",
        "kept = []\nfor r in replies:\n if is_trained(r): kept.append(r)\nreplies = kept",
        MEDIAN + "for r in replies:\n if norm(r) > limit: self.suspects.append(r)",
        MEDIAN + "if limit < self.best:\n self.best = limit\n self.save()",
        "metrics = {'losses': [r.loss for r in replies]}\nmetrics['mean'] = mean(metrics['losses'])",
        "for r in replies:\n size = r.size\n size += r.overhead\n print(size)",
    ],
)
def test_logging_and_checks_of_single_replies_are_accepted(code, place):
    assert not compares_clients(override(**{place: code}))


def test_a_comparison_in_an_inherited_loop_is_refused_by_name():
    class Robust:
        def start(self, grid):
            replies = grid.send_and_receive([])
            self.aggregate_train(1, [reply for reply in replies if reply <= 2 * min(replies)])

    with pytest.raises(ConfigError, match=r"Robust\.start lets a value computed from several clients"):
        require_no_client_comparison(type("Derived", (Robust,), {})(), "aggregate_train")
