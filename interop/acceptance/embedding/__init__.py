"""Acceptance tests of a peer inside a service and on edge devices. `make accept-embedding` runs them."""
