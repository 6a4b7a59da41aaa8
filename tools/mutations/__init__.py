"""Mutation testing of the rules and guards. See docs/development/acceptance.md."""
