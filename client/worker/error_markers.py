"""Exception classes by which one part of the worker tells the retry rules that an error is not the handler's own."""


class Unfinished(Exception):
    """The outcome of a message whose work may not be done, although it has not failed. The message is released."""


class UnknownErrorClass(BaseException):
    """Marks the copy of an exception whose class the receiving process could not rebuild."""
