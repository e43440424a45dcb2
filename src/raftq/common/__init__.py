"""Small helpers that several parts of raftq share. They import none of these parts."""
