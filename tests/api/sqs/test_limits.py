"""Each limit of sending and receiving: the last valid value works, and a refusal names its cause."""

import pytest

from tests.api.sqs.sending_and_receiving_helpers import INVALID, bodies, error_of, invalid, receive

AWS = "AWS.SimpleQueueService."
MIB = 2**20
GROUPED = {"MessageGroupId": "g", "MessageDeduplicationId": "d"}
WRONG_TYPE = "The request include parameter that is not valid for this queue type."
NO_GROUP = "The request must contain the parameter MessageGroupId."
NO_DEDUP_ID = (
    "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly"
)
VISIBILITY_RANGE = "VisibilityTimeout must be an integer between 0 and 43200."


def failures(response):
    assert all(entry["SenderFault"] is True for entry in response["Failed"])
    return {entry["Id"]: (entry["Code"], entry["Message"]) for entry in response["Failed"]}


@pytest.fixture
def queue(sqs):
    return sqs.create_queue(QueueName="jobs")["QueueUrl"]


@pytest.fixture
def fifo(sqs):
    return sqs.create_queue(QueueName="jobs.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"]


def test_a_refused_message_names_its_parameter(sqs, queue, fifo):
    delay_range = "DelaySeconds must be >= 0 and <= 900."
    for url, fields, expected in (
        (queue, {"MessageBody": ""}, ("MissingParameter", "The request must contain the parameter MessageBody.")),
        (queue, {"DelaySeconds": -1}, invalid("DelaySeconds", -1, delay_range)),
        (queue, {"DelaySeconds": 901}, invalid("DelaySeconds", 901, delay_range)),
        (queue, GROUPED, invalid("MessageDeduplicationId", "d", WRONG_TYPE)),
        (fifo, GROUPED | {"DelaySeconds": 1}, invalid("DelaySeconds", 1, WRONG_TYPE)),
        (fifo, {}, ("MissingParameter", NO_GROUP)),
        (fifo, {"MessageGroupId": "g"}, (INVALID, NO_DEDUP_ID)),
    ):
        assert error_of(sqs.send_message, QueueUrl=url, **{"MessageBody": "a"} | fields) == expected
    for name in GROUPED:
        code, text = error_of(sqs.send_message, QueueUrl=fifo, MessageBody="a", **GROUPED | {name: "a b"})
        assert code == INVALID
        assert f"parameter {name} is invalid" in text
    assert receive(sqs, queue) == receive(sqs, fifo) == []


def test_a_delay_is_between_zero_and_fifteen_minutes(served, sqs, queue):
    for delay in 0, 900:
        sqs.send_message(QueueUrl=queue, MessageBody=str(delay), DelaySeconds=delay)
    served.later(899)
    assert bodies(receive(sqs, queue)) == ["0"]
    served.later(2)
    assert bodies(receive(sqs, queue)) == ["900"]


def test_attributes_count_towards_the_size_limit_of_a_queue(sqs, queue):
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"MaximumMessageSize": "1024"})
    full = {"MessageBody": "a" * 1024}
    larger = full | {"MessageAttributes": {"a": {"DataType": "String", "StringValue": "b"}}}
    expected = INVALID, "One or more parameters are invalid. Reason: Message must be shorter than 1024 bytes."
    sqs.send_message(QueueUrl=queue, **full)
    assert error_of(sqs.send_message, QueueUrl=queue, **larger) == expected
    sent = sqs.send_message_batch(QueueUrl=queue, Entries=[{"Id": "full", **full}, {"Id": "larger", **larger}])
    assert failures(sent) == {"larger": expected}
    assert "Successful" not in sqs.send_message_batch(QueueUrl=queue, Entries=[{"Id": "larger", **larger}])
    assert len(receive(sqs, queue)) == 2


def test_a_batch_has_at_most_one_mebibyte(sqs, queue):
    halves = [{"Id": name, "MessageBody": name * (MIB // 2)} for name in "ab"]
    assert len(sqs.send_message_batch(QueueUrl=queue, Entries=halves)["Successful"]) == 2
    assert error_of(sqs.send_message_batch, QueueUrl=queue, Entries=[*halves, {"Id": "c", "MessageBody": "c"}]) == (
        f"{AWS}BatchRequestTooLong",
        f"Batch requests cannot be longer than {MIB} bytes. You have sent {MIB + 1} bytes.",
    )


@pytest.mark.sweep
@pytest.mark.parametrize("operation", ["send_message_batch", "delete_message_batch", "change_message_visibility_batch"])
def test_a_batch_has_up_to_ten_entries_with_distinct_ids(sqs, queue, operation):
    field = "MessageBody" if operation.startswith("send") else "ReceiptHandle"
    entry_type = f"{operation.title().replace('_', '')}RequestEntry"

    def call(ids):
        return getattr(sqs, operation)(QueueUrl=queue, Entries=[{"Id": name, field: "a"} for name in ids])

    response = call("abcdefghij")
    assert len(response.get("Successful") or response["Failed"]) == 10
    letters = "A batch entry id can only contain alphanumeric characters, hyphens and underscores."
    for ids, code, text in (
        ("", "EmptyBatchRequest", f"There should be at least one {entry_type} in the request."),
        (
            "abcdefghijk",
            "TooManyEntriesInBatchRequest",
            "Maximum number of entries per request are 10. You have sent 11.",
        ),
        ("aba", "BatchEntryIdsNotDistinct", "Id a repeated."),
        ("a.", "InvalidBatchEntryId", f"{letters} It can be at most 80 letters long."),
    ):
        assert error_of(call, ids=ids) == (AWS + code, text)


def test_one_entry_without_its_ids_refuses_a_whole_fifo_batch(sqs, fifo):
    for fields, text in ({}, NO_GROUP), ({"MessageGroupId": "g"}, NO_DEDUP_ID):
        entries = [{"Id": "a", "MessageBody": "a", **GROUPED}, {"Id": "b", "MessageBody": "b", **fields}]
        assert error_of(sqs.send_message_batch, QueueUrl=fifo, Entries=entries) == (INVALID, text)
    assert receive(sqs, fifo) == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "lowest", "highest", "reason"),
    [
        ("MaxNumberOfMessages", 1, 10, "Must be between 1 and 10, if provided."),
        ("WaitTimeSeconds", 0, 20, "Must be >= 0 and <= 20, if provided."),
        ("VisibilityTimeout", 0, 43_200, VISIBILITY_RANGE),
    ],
)
def test_the_range_of_a_parameter_of_a_receive(sqs, queue, name, lowest, highest, reason):
    for valid, outside in (lowest, lowest - 1), (highest, highest + 1):
        sqs.send_message(QueueUrl=queue, MessageBody="a")
        assert error_of(sqs.receive_message, QueueUrl=queue, **{name: outside}) == invalid(name, outside, reason)
        assert len(sqs.receive_message(QueueUrl=queue, **{name: valid})["Messages"]) == 1


def test_an_invalid_attempt_id_is_named(sqs, fifo):
    code, text = error_of(sqs.receive_message, QueueUrl=fifo, ReceiveRequestAttemptId="a b")
    assert code == INVALID
    assert "parameter ReceiveRequestAttemptId is invalid" in text


def test_an_expired_handle_deletes_nothing_in_a_fifo_queue(served, sqs, fifo):
    sqs.send_message(QueueUrl=fifo, MessageBody="a", **GROUPED)
    handle = receive(sqs, fifo)[0]["ReceiptHandle"]
    served.later(31)
    expected = invalid("ReceiptHandle", handle, "The receipt handle has expired.")
    assert error_of(sqs.delete_message, QueueUrl=fifo, ReceiptHandle=handle) == expected
    deleted = sqs.delete_message_batch(QueueUrl=fifo, Entries=[{"Id": "a", "ReceiptHandle": handle}])
    assert failures(deleted) == {"a": expected}
    assert bodies(receive(sqs, fifo)) == ["a"]


def test_a_missing_queue_is_reported_before_an_invalid_handle(sqs, queue):
    for call, fields in (sqs.delete_message, {}), (sqs.change_message_visibility, {"VisibilityTimeout": 1}):
        assert error_of(call, QueueUrl=queue, ReceiptHandle="?", **fields)[0] == "ReceiptHandleIsInvalid"
        assert error_of(call, QueueUrl=f"{queue}2", ReceiptHandle="?", **fields)[0] == f"{AWS}NonExistentQueue"


def test_each_failed_change_of_visibility_has_its_own_reason(served, sqs, queue):
    handles = {}
    for name in "deleted", "taken", "too-long", "returned":
        sqs.send_message(QueueUrl=queue, MessageBody=name)
        handles[name] = receive(sqs, queue, VisibilityTimeout=1 if name == "taken" else 60)[0]["ReceiptHandle"]
    for _ in range(2):  # deleting a message again is no error
        sqs.delete_message(QueueUrl=queue, ReceiptHandle=handles["deleted"])
    served.later(1.5)
    assert bodies(receive(sqs, queue)) == ["taken"]
    entries = [{"Id": name, "ReceiptHandle": handle} for name, handle in handles.items()]
    entries[2]["VisibilityTimeout"] = 43_201
    changed = sqs.change_message_visibility_batch(QueueUrl=queue, Entries=entries)
    gone = "Message does not exist or is not available for visibility timeout change."
    assert failures(changed) == {
        "deleted": invalid("ReceiptHandle", handles["deleted"], gone),
        "taken": (f"{AWS}MessageNotInflight", "The message referred to isn't in flight."),
        "too-long": invalid("VisibilityTimeout", 43_201, VISIBILITY_RANGE),
    }
    assert changed["Successful"] == [{"Id": "returned"}]
    assert bodies(receive(sqs, queue)) == ["returned"]
