"""Federated statistics: the built-in analyses, survival analysis, and their report."""
