"""Tests against real programs, grouped by layer, with their `support` code and the long `acceptance` runs."""
