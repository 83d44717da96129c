"""The code that runs in a script's own process. It starts in `main`."""
