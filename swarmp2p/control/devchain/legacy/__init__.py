"""The deprecated development networks of evmd and Clique nodes."""
