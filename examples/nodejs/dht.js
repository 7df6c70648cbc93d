// A small client for the store's gRPC API, with failover. docs/grpc.md explains its rules.

const { randomUUID } = require("node:crypto");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const grpc = require("@grpc/grpc-js");
const protoLoader = require("@grpc/proto-loader");

const PROTO = path.join(__dirname, "../../src/agi/core/dht/proto/dht.proto");
// Versions and fencing tokens have 64 bits, which a JavaScript number would round.
const definition = protoLoader.loadSync(PROTO, { keepCase: true, longs: String, defaults: true });
const { DHT } = grpc.loadPackageDefinition(definition).agi.core.dht.v1;
const ErrorDetail = definition["agi.core.dht.v1.ErrorDetail"];

const CONFLICT = 43;
const CALL_MS = 5_000;
const PATIENCE_MS = 60_000;
const CHANNEL = {
  "grpc.keepalive_time_ms": 10_000, // Without pings, a watch never notices that its node's machine has gone.
  "grpc.keepalive_timeout_ms": 5_000,
  "grpc.enable_http_proxy": 0,
};

/** Adds the store's ErrorDetail to an error as `detail`, and returns whether to try another node. */
function isRetryable(error) {
  const [bytes] = error.metadata?.get("dht-error-bin") ?? [];
  error.detail = bytes && ErrorDetail.deserialize(bytes);
  return !error.detail || error.detail.retryable;
}

class Client {
  constructor(addresses) {
    this.nodes = addresses.map((address) => new DHT(address, grpc.credentials.createInsecure(), CHANNEL));
    this.current = 0;
    this.failovers = 0;
  }

  close() {
    this.nodes.forEach((node) => node.close());
  }

  /** Moves on to the next node, unless another call has already left this one. */
  async leave(index) {
    if (this.current === index) {
      this.current = (index + 1) % this.nodes.length;
      this.failovers += 1;
    }
    await sleep(50);
  }

  /** Makes a call that is safe to repeat, at one node after another. */
  async call(method, request) {
    const callMs = CALL_MS + (request.wait_ms ?? 0);
    const until = performance.now() + PATIENCE_MS;
    for (;;) {
      const index = this.current;
      try {
        return await new Promise((resolve, reject) => {
          const answer = (error, response) => (error ? reject(error) : resolve(response));
          this.nodes[index][method](request, { deadline: Date.now() + callMs }, answer);
        });
      } catch (error) {
        if (!isRetryable(error) || performance.now() > until) throw error;
        await this.leave(index);
      }
    }
  }

  /** Makes a write that takes effect once, however often it is sent. Returns null if its condition is not met. */
  async write(method, request) {
    try {
      return await this.call(method, { ...request, idempotency_key: randomUUID() });
    } catch (error) {
      if (error.detail?.code === CONFLICT) return null;
      throw error;
    }
  }

  /** Returns a key's value as text and its version, which is "0" if the key is absent. */
  async get(key) {
    const { found, record } = await this.call("Get", { key, consistency: "CONSISTENCY_LINEARIZABLE" });
    return { key, text: found ? record.value.toString() : null, version: found ? record.version : "0" };
  }

  /** Runs `work(fence)` with a lock. Writes that carry the fence are refused once a later holder has used their key. */
  async withLock(lock, work, leaseMs = 30_000) {
    const held = { lock, holder: randomUUID() };
    let renewals, lost;
    try {
      const { fence } = await this.call("AcquireLock", { ...held, lease_ms: leaseMs, wait_ms: PATIENCE_MS });
      renewals = setInterval(() => this.call("RenewLock", held).catch((error) => (lost ??= error)), leaseMs / 3);
      const result = await work(fence);
      if (lost) throw lost;
      return result;
    } finally {
      clearInterval(renewals);
      await this.call("ReleaseLock", held);
    }
  }

  /** Yields the values below a prefix, as a Map, whenever they have changed. */
  async *watch(prefix) {
    for (;;) {
      const index = this.current;
      const stream = this.nodes[index].Watch({ prefix });
      stream.on("error", () => {}); // The loop below gets the errors, except for that of `cancel`.
      const values = new Map(); // A new stream starts with all current values.
      let isComplete = false;
      try {
        for await (const event of stream) {
          if (event.complete) isComplete = true;
          else if (event.left_out) values.set(event.left_out, null);
          else if (event.gone) values.delete(event.key);
          else values.set(event.key, event.value);
          if (isComplete) yield values;
        }
      } catch (error) {
        if (!isRetryable(error)) throw error;
      } finally {
        stream.cancel();
      }
      await this.leave(index);
    }
  }
}

module.exports = { Client };
