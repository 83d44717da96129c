"""What a masked round of a large script costs: `python -m benchmarks.script_round`."""
