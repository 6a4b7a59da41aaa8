"""Acceptance tests of installation, containers and clusters. Run them with `make accept-deploy`."""
