"""Helpers that `test_relay.py` shares with other tests."""

SIZE = 4_000_000
