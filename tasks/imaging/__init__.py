"""Turns the files of `images` into pictures."""
