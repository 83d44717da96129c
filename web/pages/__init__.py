"""The dashboard's routes, one file per page.

Each tab has an address (`routes.py`), reads only what it shows, and names the events that make its fragments stale
(`content.py`). `live.py` sends the changed fragments to open pages. Runs that share a chart (`run_curves.py`) are
labelled by the settings in which they differ (`run_labels.py`).
"""
