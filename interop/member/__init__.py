"""Two members for the task of docs/reference/protocol/peer-tests.md, one in JavaScript and one in Python."""
