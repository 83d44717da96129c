"""How close Murmur comes to training on the pooled data: `python -m benchmarks.pooled DATA`."""
