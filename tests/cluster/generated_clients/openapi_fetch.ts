// Uses the types that openapi-typescript writes into ./schema.d.ts.
import createClient from "openapi-fetch";
import type { paths } from "./schema";

async function main(baseUrl: string, token: string): Promise<void> {
  const client = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${token}` } });
  const params = { path: { queue: "jobs" } };
  await client.POST("/v1/queues/{queue}/messages", { params, body: { body: { to: "ada" } } });
  const leased = await client.POST("/v1/queues/{queue}/lease", { params, body: { wait_seconds: 5 } });
  const [message] = leased.data!.messages;
  const acked = await client.POST("/v1/queues/{queue}/ack", { params, body: { receipts: [message.receipt] } });
  console.log(JSON.stringify([message.body, acked.data!.results[0].status]));
}

main(process.argv[2], process.argv[3]);
