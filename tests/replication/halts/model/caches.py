"""The caches that make a search fast. They take much memory, so each search begins by clearing them."""

import functools

_CLEAR_FUNCTIONS = []


def cached(function):
    wrapper = functools.cache(function)
    on_clear(wrapper.cache_clear)
    return wrapper


def on_clear(function):
    _CLEAR_FUNCTIONS.append(function)


def clear():
    for function in _CLEAR_FUNCTIONS:
        function()
