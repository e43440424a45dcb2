from raftq import BulkResult


def failing(*messages):
    result = BulkResult()
    for message in messages:
        result.fail(message, ValueError("bad row"))
    return result
