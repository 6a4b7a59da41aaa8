"""Starts the tests' Python programs as forks of a process that has imported swarmp2p, which takes most of their time.

A fork gets the command's arguments, directory, environment, standard streams and network namespace, and it has its own
process ID and exit code. It differs from a real start in these ways, and a test of any of them needs `real_start`:

* Its modules are imported already, so a missing import may go unnoticed, and it shares their memory with the server.
* It is a child of the server, and has the server's umask, resource limits and command line in `ps`.
* All forks have the same hash seed, and they exit without finalizing the interpreter.

`popen` has the client, `server` preloads the modules, and `program` runs a command in its fork.
"""
