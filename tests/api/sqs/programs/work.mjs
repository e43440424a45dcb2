// Sends COUNT messages to a queue of the node at URL, and receives and deletes them: work.mjs URL QUEUE COUNT
import {
  CreateQueueCommand,
  DeleteMessageCommand,
  ReceiveMessageCommand,
  SQSClient,
  SendMessageCommand,
} from "@aws-sdk/client-sqs";

const [endpoint, name, count] = process.argv.slice(2);
const credentials = { accessKeyId: "any", secretAccessKey: "any" };
const client = new SQSClient({ region: "us-east-1", endpoint, credentials });
const { QueueUrl } = await client.send(new CreateQueueCommand({ QueueName: name }));
for (let at = 0; at < Number(count); at++) {
  const MessageAttributes = { at: { DataType: "Number", StringValue: `${at}` } };
  await client.send(new SendMessageCommand({ QueueUrl, MessageBody: `message ${at}`, MessageAttributes }));
  console.log("sent");
}
for (const left = new Set([...Array(Number(count)).keys()]); left.size; ) {
  const wanted = { QueueUrl, WaitTimeSeconds: 5, MaxNumberOfMessages: 10, MessageAttributeNames: ["All"] };
  for (const message of (await client.send(new ReceiveMessageCommand(wanted))).Messages ?? []) {
    left.delete(Number(message.MessageAttributes.at.StringValue));
    await client.send(new DeleteMessageCommand({ QueueUrl, ReceiptHandle: message.ReceiptHandle }));
  }
}
console.log("done");
