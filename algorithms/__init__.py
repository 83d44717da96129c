"""Federated algorithms, one file each: copy one to write your own. docs/algorithms.md explains them.

from murmur.algorithms.feddyn import FedDyn
"""
