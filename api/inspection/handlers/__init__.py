"""Figures by handler, from samples: which handlers make up a backlog, and which take the time of workers."""
