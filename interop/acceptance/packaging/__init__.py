"""Acceptance tests of the distributions and their declared dependencies. Run them with `make accept-packaging`."""
