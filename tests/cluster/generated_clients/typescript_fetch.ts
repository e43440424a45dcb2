// Uses the client that OpenAPI Generator writes into ./client.
import { Configuration, LeasesApi, MessagesApi, SettlementsApi } from "./client";

async function main(basePath: string, accessToken: string): Promise<void> {
  const configuration = new Configuration({ basePath, accessToken });
  const queue = "jobs";
  await new MessagesApi(configuration).messagesEnqueue({ queue, enqueueGiven: { body: { to: "ada" } } });
  const { messages } = await new LeasesApi(configuration).leasesLease({ queue, leaseGiven: { waitSeconds: 5 } });
  const ackGiven = { receipts: [messages[0].receipt] };
  const { results } = await new SettlementsApi(configuration).settlementsAck({ queue, ackGiven });
  console.log(JSON.stringify([messages[0].body, results[0].status]));
}

main(process.argv[2], process.argv[3]);
