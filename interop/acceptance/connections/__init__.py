"""Swarms behind NAT on networks that change."""
