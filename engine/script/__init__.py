"""Training scripts as tasks. Each start of a script has its own process, whose code is in `inside`."""
