"""Which consumers a node forgets at its limit."""

from raftq.api.trackers.consumer_records import ConsumerTracker


def test_a_flood_of_worker_names_evicts_no_worker_of_another_queue():
    tracker = ConsumerTracker(lambda: 0, None)
    tracker.record_request("mail", "old", 0)
    for number in range(10_100):
        tracker.record_request("flood", str(number), 0)
    tracker.record_request("bills", "new", 0)
    assert [len(tracker.for_queue(queue)) for queue in ("mail", "flood", "bills")] == [1, 9_998, 1]
