"""The runner behind `make accept`, which runs the acceptance targets and records their results."""
