"""How long a script waits between masked rounds, and what they cost: `python -m benchmarks.script_round`."""
