// BullMQ as its documentation shows it: who adds jobs and who works on them are at different nodes.
//
// Started as `node queues.mjs '{"port": 6379, "addresses": ["127.0.0.1", "127.0.0.2"]}'`; says in one
// line of JSON what has become of the jobs.

import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";

const { port, addresses } = JSON.parse(process.argv[2]);
const connections = addresses.map((host) => ({ host, port, maxRetriesPerRequest: null }));
const [one, other] = connections;

const done = [];
const seen = [];

async function work(job) {
  if (job.name === "flaky" && job.attemptsMade < 2) throw new Error("try again");
  if (job.name === "bad") throw new Error("in vain");
  await job.updateProgress(50);
  done.push(`${job.name} ${job.data.n}`);
  return job.data.n * 2;
}

async function until(name, count) {
  while (done.filter((each) => each.startsWith(name)).length < count) {
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}

const queue = new Queue("mail", { connection: one });
const events = new QueueEvents("mail", { connection: other });
events.on("delayed", () => seen.push("delayed"));
events.on("progress", () => seen.push("progress"));
await events.waitUntilReady();
// On a busy machine the usual 30 s end before a job does, and BullMQ then does it again.
const lockDuration = 3_600_000;
const workers = connections.map(
  (connection) => new Worker("mail", work, { connection, concurrency: 4, lockDuration }),
);
for (const worker of workers) worker.on("error", (error) => console.error(error));

const numbers = [...Array(12).keys()];
const jobs = await Promise.all(numbers.map((n) => queue.add("plain", { n })));
const results = await Promise.all(jobs.map((job) => job.waitUntilFinished(events)));
await queue.addBulk(numbers.map((n) => ({ name: "bulk", data: { n } })));
await until("bulk", numbers.length);

const late = await queue.add("late", { n: 1 }, { delay: 200 });
await late.waitUntilFinished(events);
const flaky = await queue.add("flaky", { n: 1 }, { attempts: 3, backoff: 50 });
await flaky.waitUntilFinished(events);
const bad = await queue.add("bad", {});
const failure = await bad.waitUntilFinished(events).catch((error) => error.message);

await queue.upsertJobScheduler("each", { every: 100 }, { name: "repeated", data: { n: 1 } });
await until("repeated", 2);
await queue.removeJobScheduler("each");

const flows = new FlowProducer({ connection: other });
const children = numbers.slice(0, 3).map((n) => ({ name: "child", queueName: "mail", data: { n } }));
const flow = await flows.add({ name: "parent", queueName: "mail", data: { n: 1 }, children });
await flow.job.waitUntilFinished(events);
const ofChildren = Object.values(await flow.job.getChildrenValues()).sort();

const limited = new Queue("slow", { connection: other });
const times = [];
const limiter = { max: 2, duration: 300 };
const options = { connection: one, limiter, lockDuration };
const slow = new Worker("slow", async () => times.push(Date.now()), options);
await limited.addBulk(numbers.slice(0, 5).map((n) => ({ name: "each", data: { n } })));
while (times.length < 5) await new Promise((resolve) => setTimeout(resolve, 50));

await queue.add("twice", { n: 1 }, { jobId: "same" });
await queue.add("twice", { n: 1 }, { jobId: "same" });
await until("twice", 1);
await Promise.all([...workers, slow].map((worker) => worker.close()));
const counts = await queue.getJobCounts("completed", "failed", "active", "waiting", "delayed");
await queue.obliterate({ force: true });
const left = await queue.getJobCounts("completed", "failed");

const once = done.filter((each) => !each.startsWith("repeated"));
const seenOf = (event) => seen.filter((each) => each === event).length;
console.log(
  JSON.stringify({
    results,
    failure,
    ofChildren,
    parentIsLast: done.indexOf("parent 1") > done.lastIndexOf("child 2"),
    limitedFor: times.at(-1) - times[0],
    once: once.sort(),
    delayed: seenOf("delayed"),
    progress: seenOf("progress"),
    counts,
    left,
  }),
);
process.exit(0);
