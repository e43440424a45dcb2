"""The size of a result, or of a job's checkpoints, before a codec. The limits of nodes apply to what they store."""

#: The limit as JSON before a codec, which may compress the value or store it elsewhere.
PLAIN_BYTES_MAX = 1024 * 1024


def limit_text(stored_bytes_max: int) -> str:
    """Describe both limits for an error. The text is true with and without a codec."""
    return f"{stored_bytes_max:,}, or 1 MiB with a codec that compresses it or stores it elsewhere"
