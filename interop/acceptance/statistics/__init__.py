"""Acceptance runs for the statistics, which compare them with other software: `make accept-statistics`."""
