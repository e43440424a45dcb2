"""The list of jobs across queues, and the latest runs of a schedule. Both only read the tables and the archive.

Start with `job_states`, which says what each state is, and `job_list`, which pages through the queues.
"""
