"""`keep_log`: copies the lines of each attempt, and sends them to the archive. Start at `log_sender`."""
