// Two workers take payments from a queue and book them, while a watch follows their progress. Kill any one node
// meanwhile: every payment is still booked exactly once.
//
//     npm ci
//     node payments.js localhost:7000 localhost:7001 localhost:7002

const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { Client } = require("./dht.js");

const PAYMENTS = 40;
const TOTAL = (PAYMENTS * (PAYMENTS + 1)) / 2;
const TTL_MS = 3_600_000;
const run = `payments-${randomUUID()}`;
const put = (key, value) => ({ key, value: Buffer.from(String(value)), ttl_ms: TTL_MS });

/** Moves an amount in a transaction. A job may be delivered twice, so the transaction also marks it as booked. */
async function book(client, amount, fence) {
  for (;;) {
    const reads = await Promise.all(["ann", "bob", `booked/${amount}`].map((name) => client.get(`${run}/${name}`)));
    const [ann, bob, booked] = reads;
    if (booked.text !== null) return false;
    const writes = [put(ann.key, Number(ann.text) - amount), put(bob.key, Number(bob.text) + amount), put(booked.key, amount)];
    if (await client.write("Transact", { reads, writes, fence })) return true;
  }
}

/** Counts with a conditional write. Under the lock it cannot conflict, not even with its own retry. */
async function count(client, fence) {
  const { key, text, version } = await client.get(`${run}/count`);
  assert.ok(await client.write("Put", { ...put(key, Number(text) + 1), if_version: version, fence }));
}

async function work(client, worker, tokens) {
  let done = "";
  for (let number = 1; ; number += 1) {
    const job = await client.call("NextJob", { queue: run, worker, number, done, wait_ms: 200, check_drained: true });
    if (job.drained) return;
    done = job.id;
    if (!job.found) continue;
    await client.withLock(run, async (fence) => {
      tokens.push(BigInt(fence.token));
      if (await book(client, Number(job.body.toString()), fence)) await count(client, fence);
    });
  }
}

async function follow(client) {
  let shown = 0;
  for await (const booked of client.watch(`${run}/booked/`)) {
    while (shown < booked.size) console.log(`${++shown} booked`);
    if (booked.size === PAYMENTS) return [...booked.values()].reduce((sum, amount) => sum + Number(amount), 0);
  }
}

async function main(addresses) {
  assert.ok(addresses.length, "usage: node payments.js ADDRESS...");
  const client = new Client(addresses);
  const create = (name, value) => client.write("Put", { ...put(`${run}/${name}`, value), if_absent: true });
  for (const [name, value] of [["ann", TOTAL], ["bob", 0], ["count", 0]]) assert.ok(await create(name, value));
  assert.equal(await create("ann", 0), null, "an account can be created only once");

  const bodies = Array.from({ length: PAYMENTS }, (_, i) => Buffer.from(String(i + 1)));
  await client.write("AddJobs", { queue: run, bodies });
  const tokens = [];
  const [watched] = await Promise.all([follow(client), work(client, "one", tokens), work(client, "two", tokens)]);

  const read = async (name) => Number((await client.get(`${run}/${name}`)).text);
  assert.deepEqual([await read("ann"), await read("bob"), await read("count"), watched], [0, TOTAL, PAYMENTS, TOTAL]);
  assert.ok(tokens.every((token, i) => i === 0 || token > tokens[i - 1]), "each holder has a higher token");
  console.log(`every payment was booked once, with ${client.failovers} failovers`);
  client.close();
}

main(process.argv.slice(2)).catch((error) => {
  console.error(error);
  process.exit(1);
});
