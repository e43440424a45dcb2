"""Turns an argument, a body, a result or a checkpoint into JSON and back."""
