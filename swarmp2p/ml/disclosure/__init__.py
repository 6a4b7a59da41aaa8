"""Checks against known kinds of disclosure, for everything that built-in methods send (docs/concepts/security-model.md)."""
