"""The pytest plugins and commands that select, time and guard the tests."""
