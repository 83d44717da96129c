"""How good a model is: metrics with intervals, from sums that sites can mask. Needs numpy, but not torch."""
