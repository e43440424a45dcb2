"""The context around each call of a handler, in the worker and in a child process alike."""
