"""The parts of `texts` and `chat`: files of lines, conversations, templates and tokens."""
