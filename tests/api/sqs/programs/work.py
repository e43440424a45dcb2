"""Sends COUNT messages to a queue of the node at URL, and receives and deletes them: work.py URL QUEUE COUNT

Old and new versions of boto3 run it."""

import sys

import boto3

url, name, count = sys.argv[1:]
client = boto3.Session("any", "any", region_name="us-east-1").client("sqs", endpoint_url=url)
queue = client.create_queue(QueueName=name)["QueueUrl"]
for at in range(int(count)):
    attributes = {"at": {"DataType": "Number", "StringValue": str(at)}}
    client.send_message(QueueUrl=queue, MessageBody=f"message {at}", MessageAttributes=attributes)
    print("sent", flush=True)
left = set(range(int(count)))
while left:
    options = {"WaitTimeSeconds": 5, "MaxNumberOfMessages": 10, "MessageAttributeNames": ["All"]}
    for message in client.receive_message(QueueUrl=queue, **options).get("Messages", []):
        left.discard(int(message["MessageAttributes"]["at"]["StringValue"]))
        client.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])
print("done", flush=True)
