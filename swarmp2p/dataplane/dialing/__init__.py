"""Reaching a member by its key. Addresses are only hints, and every route ends in TLS with that key."""
