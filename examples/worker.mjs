// A worker in JavaScript, for Node.js 26 or newer. It sends one invite at a time, and needs no packages.
//
//     RAFTQ_URL=http://127.0.0.1:7701,http://127.0.0.1:7702 node examples/worker.mjs

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const queue = "invites";
const lease_seconds = 30;
const nodes = (process.env.RAFTQ_URL || "http://127.0.0.1:7701").split(",");
const headers = { "Content-Type": "application/json" };
if (process.env.RAFTQ_TOKEN) headers.Authorization = `Bearer ${process.env.RAFTQ_TOKEN}`;

// Your work. If it throws, the message comes again.
async function work(invite) {
  if (!invite?.to) throw new Error("nobody to invite");
  await sleep(1000 * (invite.seconds ?? 0));
  console.log("invited", invite.to);
}

// Returns the receipts to ack: none if the work has failed.
async function handle({ receipt, body, failures }) {
  const receipts = [receipt];
  const extending = setInterval(post, (1000 * lease_seconds) / 3, "extend", { receipts, lease_seconds });
  try {
    await work(body);
    return receipts;
  } catch (error) {
    const reason = Buffer.from(`${error}`).toString("utf8", 0, 1000);
    await post("nack", { receipts, reason, delay_seconds: 10 * failures });
    return [];
  } finally {
    clearInterval(extending);
  }
}

// One request does both. The ack is sent alone if the worker is stopping.
async function ackAndLease(receipts) {
  const lease = { lease_seconds, wait_seconds: 5, request_id: randomUUID() };
  if (receipts.length) {
    const { acked, messages } = await post("lease", { ack: receipts, ...lease });
    if (acked) return messages;
    await post("ack", { receipts });
  }
  return (await post("lease", lease)).messages;
}

// Ask one node after another until one has done it. Repeating is safe: a receipt settles its message only once,
// and a lease request with the same id returns the same message.
async function post(operation, fields) {
  for (;; nodes.push(nodes.shift())) {
    if (stopping && operation === "lease") return { messages: [] };
    let seconds = 1;
    try {
      const request = { method: "POST", headers, body: JSON.stringify(fields), signal: AbortSignal.timeout(10_000) };
      const answer = await fetch(`${nodes[0]}/v1/queues/${queue}/${operation}`, request); // follows redirects
      const found = await answer.json();
      if (answer.ok) return found;
      console.error(found.detail);
      if (answer.status === 404 && operation !== "lease") return found; // the queue was deleted
      if ([400, 401, 403, 422].includes(answer.status)) process.exit(1); // would never succeed
      seconds += Number(answer.headers.get("Retry-After"));
    } catch (error) {
      console.error(nodes[0], error.cause ?? error);
    }
    await sleep(1000 * seconds);
  }
}

// SIGTERM lets a running lease request finish: its response may contain a leased message.
let stopping = false;
process.on("SIGTERM", () => {
  stopping = true;
});
let finished = [];
while (!stopping || finished.length) {
  const [message] = await ackAndLease(finished);
  finished = message ? await handle(message) : [];
}
