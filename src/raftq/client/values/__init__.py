"""Turns an argument, a body, a result or a checkpoint into JSON and back.

A value is written once, when the program hands it over. It is read as its reader declares, or it is refused. A refusal
does not repeat finished work. `columns.py` applies this rule to the rows of SQLModel, and `reused_results.py` to the
results of a bulk call. A value takes these steps:

1. `value_type.py` holds what its annotation declares, from `type_facts.py` and `records.py`. `aliases.py` has
   replaced the aliases, type variables and sentinels in it.
2. `hand_over.py` writes it with `writing.py` when the program gives it to raftq. Only that copy is sent.
   `numpy_values.py` converts the numbers and arrays of NumPy in a result.
3. `reading.py` converts the JSON back, as its receiver will.
4. Three comparisons ask whether anything differs (`changes.py`), whether a part differs where it has its declared type
   (`losses.py`), and whether a key of the JSON was left unread (`dropped_fields.py`).
5. A difference makes an enqueue raise, or a job wait. For a result, whose work is done, only `check.py` may refuse.
   With `next_steps.py`, it also reads a result as the tasks after it will. `refusals.py` words the error of an enqueue.
6. `advice.py` warns of the rest. `guards.py` keeps a warning, and a check that fails, from changing an outcome.
"""
