"""Relays on machines that are not members."""
