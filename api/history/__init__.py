"""What this node remembers: statistics and marks (`stats_history`), and operator actions (`activity_log`)."""
