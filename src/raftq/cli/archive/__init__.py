"""The `raftq archive` commands, and the output of archived messages, which `raftq messages` shares."""
