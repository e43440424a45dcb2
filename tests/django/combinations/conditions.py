"""The conditions of a Django project, and a list of combinations in which each pair of conditions occurs."""

from itertools import combinations, product

CONDITIONS = {
    # "postgresql" has health checks. "persistent" and "pool" are PostgreSQL without, with CONN_MAX_AGE or a pool.
    "database": ["sqlite", "postgresql", "persistent", "pool"],
    "atomic_requests": ["nonatomic", "one_atomic", "two_atomic"],
    "autocommit": ["autocommit", "manual"],
    "migrations": ["migrations", "syncdb"],
    "caller": ["view", "async_view", "background", "command", "test", "job"],
    "job": ["thread", "coroutine", "process"],
    "middleware": ["middleware", "bare"],
}
#: The required run of CI has only these.
REQUIRED = [
    ("sqlite", "two_atomic", "autocommit", "migrations", "view", "thread", "bare"),
    ("pool", "one_atomic", "autocommit", "syncdb", "test", "coroutine", "middleware"),
]
#: Without autocommit, `atomic` is the first to use a dead connection, which async jobs share.
TRIPLES = [("persistent", "nonatomic", "manual", "migrations", "command", "coroutine", "bare")]


def covering_combinations():
    """Begin with the listed combinations, and keep adding the combination that has the most new pairs."""
    pairs_of = {each: set(combinations(each, 2)) for each in product(*CONDITIONS.values())}
    chosen = REQUIRED + TRIPLES
    missing = set().union(*pairs_of.values()).difference(*map(pairs_of.get, chosen))
    while missing:
        chosen.append(max(pairs_of, key=lambda each: len(pairs_of[each] & missing)))
        missing -= pairs_of[chosen[-1]]
    return chosen
