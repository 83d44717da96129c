"""Charts for particular purposes, built on the basic ones in `web.svg`."""
