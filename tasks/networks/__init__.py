"""Pretrained networks, their new heads, and what these predict."""
