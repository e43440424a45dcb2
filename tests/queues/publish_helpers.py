from msgspec.structs import asdict

from raftq.queues.features.topics import filters, publishing


def matched(command, *texts):
    """Return the publish as its node proposes it after matching these filters."""
    inputs = [(attributes, filters.parse_body(each.body)) for attributes, each in publishing.filter_inputs(command)]
    matches = {
        publishing.filter_digest(text): bytes(filters.parse(text).matches_parsed(*each) for each in inputs)
        for text in texts
    }
    return publishing.PublishMatched(**asdict(command), matches=matches)
