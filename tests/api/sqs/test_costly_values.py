"""Invalid values are refused without work that would block the event loop, and so depose a leader."""

import pytest
from botocore.exceptions import ClientError

from tests.api.sqs.sending_and_receiving_helpers import refused

#: Not valid JSON, so that the error shows whether it was parsed.
LONG_POLICY = '{"a":[' + "1," * 40_000


def number(text):
    return {"a": {"DataType": "Number", "StringValue": text}}


def test_many_digits_that_are_not_a_number_are_refused_without_backtracking(sqs, sns, topic):
    url = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    attributes = number("1" * 500_000 + "x")  # backtracking would take about an hour
    with pytest.raises(ClientError, match="Can't cast"):
        sqs.send_message(QueueUrl=url, MessageBody="a", MessageAttributes=attributes)
    with pytest.raises(ClientError, match="Can't cast"):
        sns.publish(TopicArn=topic, Message="a", MessageAttributes=attributes)


def test_a_number_may_have_a_sign_a_point_and_an_exponent(sqs):
    message = {"QueueUrl": sqs.create_queue(QueueName="jobs")["QueueUrl"], "MessageBody": "a"}
    for text in ("12", "+12.", "-.5", "12.50e-10", "1E3"):
        sqs.send_message(**message, MessageAttributes=number(text))
    for text in (".", "1e", "1.2.3", "e1"):
        assert refused(sqs.send_message, **message, MessageAttributes=number(text))


def test_the_error_names_the_first_forbidden_character(sns, topic):
    with pytest.raises(ClientError, match="'#x1B'"):
        sns.publish(TopicArn=topic, Message="abc\x1b\x01")


@pytest.mark.parametrize("name", ["Policy", "RedrivePolicy", "RedriveAllowPolicy"])
def test_a_queue_policy_that_cannot_be_stored_is_not_parsed(sqs, name):
    with pytest.raises(ClientError, match=f"InvalidParameterValue.*{name} is too long"):
        sqs.create_queue(QueueName="jobs", Attributes={name: LONG_POLICY})


@pytest.mark.parametrize("name", ["FilterPolicy", "RedrivePolicy"])
def test_a_subscription_policy_that_cannot_be_stored_is_not_parsed(sns, topic, name):
    endpoint = "arn:aws:sqs:us-east-1:000000000000:jobs"
    with pytest.raises(ClientError, match=f"{name}: it is longer than 65,536 bytes"):
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=endpoint, Attributes={name: LONG_POLICY})
