"""The built-in tasks: `images`, `volumes`, `texts` and `chat`. They use only the public task interface.

All four read a site's data through `reading.cases`. It lists the cases of a table or of a folder (`folders`), lets the
task's `read_input` turn each into what the model gets, and keeps the result on disk (`prepared`).
"""
