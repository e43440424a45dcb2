"""`Worker.task`: a handler whose `kind` is the task's name, and whose body is a JSON object of the call's arguments.

`declaration.py` registers a task, `signature.py` converts its calls, and `handler.py` is the worker's side. The
caller's side is `../task_function.py`. Only programs with tasks import this package.
"""
