"""Seeded fault injection for swarms of real processes in separate network namespaces."""
