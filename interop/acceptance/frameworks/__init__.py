"""Adapter tests with frameworks that are too large for the default environment: `make accept-frameworks`."""
