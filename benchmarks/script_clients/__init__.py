"""Simulated clients of a script, compared with the script alone and with Flower."""
