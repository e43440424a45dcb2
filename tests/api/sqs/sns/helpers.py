from typing import Any


def subscribed(sqs: Any, sns: Any, topic: str, name: str, **attributes: str) -> tuple[str, str]:
    """Return the URL of a new queue, and the ARN of its subscription."""
    url = sqs.create_queue(QueueName=name)["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    return url, sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes=attributes)["SubscriptionArn"]
