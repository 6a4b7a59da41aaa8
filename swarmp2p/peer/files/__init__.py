"""The small files in a home, which programs can also read without a running peer."""
