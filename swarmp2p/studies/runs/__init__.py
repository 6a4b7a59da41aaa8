"""The queue of runs, and a site's part in each of them."""
