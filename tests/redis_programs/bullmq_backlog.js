// With a count, adds that many delayed jobs. Without one, works them off, and adds further jobs until they start.
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const connect = (url) => new Redis(url, { maxRetriesPerRequest: null });
const pause = (ms) => new Promise((wake) => setTimeout(wake, ms));

const queue = new Queue("mail", { connection: connect(process.env.PRODUCER_URL) });

async function add(count) {
  for (let number = 0; number < count; number++) await queue.add("late", { number }, { delay: 500 });
  await pause(1000); // Now all of them are due.
  process.exit(0);
}

async function work() {
  const results = connect(process.env.REDIS_URL);
  let started = Date.now();
  const run = async (job) => {
    if (job.name !== "late") return;
    if (started) console.log(`the first due job started after ${Date.now() - started} ms`);
    started = 0;
    const record = () => results.sadd("done", job.data.number);
    await record().catch(record); // The outcome is unknown if a node dies just then.
  };
  const options = { connection: connect(process.env.REDIS_URL), concurrency: 4 };
  new Worker("mail", run, options).on("error", (error) => console.log(`worker: ${error.message}`));
  while (started) {
    await queue.add("now", {}).catch((error) => console.log(`producer: ${error.message}`));
    await pause(100);
  }
}

process.argv[2] ? add(Number(process.argv[2])) : work();
