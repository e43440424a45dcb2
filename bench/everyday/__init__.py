"""Light loads as applications have them: one task, default workers, and producers whose calls arrive at random.

`programs.py` has the application for each system, and `application.py` runs and measures it. The other modules are
benchmarks.
"""
