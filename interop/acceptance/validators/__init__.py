"""Acceptance runs of the chain that the sites run together."""
