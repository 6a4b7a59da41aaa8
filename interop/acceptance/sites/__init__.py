"""Sites of unequal size and speed as real processes: `make accept-sites`."""
