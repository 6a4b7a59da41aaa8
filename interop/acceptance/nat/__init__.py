"""Whole swarms in which every member is behind its own NAT."""
