"""The proposals that members sign together, including the one to stop."""
