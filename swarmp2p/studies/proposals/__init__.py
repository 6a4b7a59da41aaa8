"""A study before its approval: its editable files and its review."""
