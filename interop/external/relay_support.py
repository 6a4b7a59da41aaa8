"""The size of the relay test's transfer, which `test_options.py` compares with the relay's statistics."""

SIZE = 4_000_000
