"""A job's training on a rank: steps, optimizer, checkpoints, and the loops of tasks and algorithms."""
