"""Common user mistakes and their error messages.

Each table row holds a mistake and the key phrase of its error. `Place` checks that every error has at most two
sentences and a failing exit code, and that nothing is spent or written.
"""
