// The clients of `sessions` and `scale`. Each line of the input is a job in JSON, and is answered by one line.
const crypto = require("crypto"),
  http2 = require("http2"),
  net = require("net"),
  readline = require("readline");
const HOST = "127.0.0.1",
  KEYS_EACH = 8,
  CHECKED = 150;
const sleep = (ms) => new Promise((done) => setTimeout(done, ms));
const range = (count) => [...Array(count).keys()];
const FILL = crypto.randomBytes(1 << 16).toString("base64");
let serial = 0;
const newId = () => crypto.randomUUID().replaceAll("-", "");
const newValue = () => (++serial + FILL.substr((serial * 97) % 80000, 1024)).slice(0, 1024);
const newAddress = () =>
  `127.${2 + ((++serial >> 15) % 250)}.${(serial >> 7) & 255}.${1 + (serial & 127)}`;
function expect(got, wanted) {
  if (got !== wanted)
    throw new Error(`${String(got).slice(0, 60)} instead of ${String(wanted).slice(0, 20)}`);
}

// `parse(text)` returns an answer and where it ends, once it is whole.
function connection(port, parse, { unasked, ...more } = {}) {
  const address = port.host ? port : { host: HOST, port },
    socket = net.connect({ ...address, noDelay: true, ...more }).setEncoding("latin1"),
    waiting = [];
  let text = "";
  socket
    .on("error", () => {})
    .on("close", () => waiting.splice(0).forEach((take) => take("a closed connection")))
    .on("data", (piece) => {
      text += piece;
      for (let found; text && (found = parse(text)); text = text.slice(found[1]))
        (waiting.shift() ?? unasked)?.(found[0]);
    });
  return Object.assign(
    (...requests) => {
      if (socket.destroyed) throw new Error("a closed connection");
      socket.write(requests.join(""), "latin1");
      return Promise.all(requests.map(() => new Promise((take) => waiting.push(take))));
    },
    { close: () => socket.destroy() },
  );
}

function response(text) {
  const head = text.indexOf("\r\n\r\n") + 4,
    end = head + +(/content-length: (\d+)/i.exec(text)?.[1] ?? 0);
  return head > 3 && text.length >= end && [text.slice(0, end), end];
}

function reply(text, at = 0) {
  let end = text.indexOf("\r\n", at) + 2;
  if (end < 2) return null;
  const line = text.slice(at + 1, end - 2),
    items = [];
  if (text[at] === "$" && +line >= 0)
    return text.length >= end + +line + 2 && [text.substr(end, +line), end + +line + 2];
  if (text[at] !== "*") return [line, end];
  for (let item; items.length < +line; items.push(item[0]), end = item[1])
    if (!(item = reply(text, end))) return null;
  return [items, end];
}

function web(port, more) {
  const ask = connection(port, response, more);
  return {
    close: ask.close,
    async get(path, line) {
      const [text] = await ask(
        `GET ${path} HTTP/1.1\r\nHost: app.test\r\nAccept: */*\r\n${line}\r\n\r\n`,
      );
      expect(text.slice(0, 12), "HTTP/1.1 200");
      return { backend: text.slice(-2), text };
    },
  };
}

const command = (...words) =>
  `*${words.length}\r\n` + words.map((word) => `$${String(word).length}\r\n${word}\r\n`).join("");

function redis(port, waits) {
  const ask = connection(port, reply),
    one = async (...words) => (await ask(command(...words)))[0];
  async function change(wanted, ...words) {
    const [answer, replicas = 1] = await ask(
      command(...words),
      ...(waits ? [command("WAIT", 1, 0)] : []),
    );
    (expect(answer, wanted), expect(replicas >= 1, true));
  }
  return {
    close: ask.close,
    one,
    get: (key) => one("GET", key),
    set: (key, value, ttl = 1800) => change("OK", "SET", key, value, "EX", ttl),
    touch: (key, times) => change("1", "EXPIRE", key, 1800 + 120 * times),
    isTouched: async (key, times) => (await one("TTL", key)) > 1700 + 120 * times,
  };
}

// gRPC, on one connection to each member, as etcd's own client does. A touch gives a key another lease.
// A write has none, in favour of etcd: it would be a call of its own, and a lease that many keys share makes each write slow.
const channels = {};
let leases = 0;
function etcd(port) {
  const field = (number, text) =>
    String.fromCharCode(
      (number << 3) | 2,
      ...(text.length < 128 ? [text.length] : [(text.length & 127) | 128, text.length >> 7]),
    ) + text;
  const first = 128 + ((leases += 3) % 16000),
    lease = (times, id = first + (times % 3)) => String.fromCharCode((id & 127) | 128, id >> 7);
  const channel = (channels[port] ??= http2
    .connect(`http://${HOST}:${port}`)
    .on("error", () => {}));
  const call = (method, message) =>
    new Promise((done, fail) => {
      const body = Buffer.from("\0\0\0\0\0" + message, "latin1");
      body.writeUInt32BE(message.length, 1);
      let text = "";
      channel
        .request({
          ":method": "POST",
          ":path": `/etcdserverpb.${method}`,
          "content-type": "application/grpc",
          te: "trailers",
        })
        .setEncoding("latin1")
        .on("data", (piece) => (text += piece))
        .on("error", fail)
        .on("end", () => (text ? done(text) : fail(new Error("refused"))))
        .end(body);
    });
  const record = (key) => call("KV/Range", field(1, key)),
    VALUE = "\x2a\x80\x08"; // It ends with the value, the lease and a count.
  return {
    close() {},
    get: async (key) => (await record(key)).split(VALUE).at(-1).slice(0, 1024),
    set: (key, value) => call("KV/Put", field(1, key) + field(2, value)),
    grant: () =>
      Promise.all(
        range(3).map((times) => call("Lease/LeaseGrant", `\x08\x88\x0e\x10${lease(times)}`)),
      ),
    lease,
    touch: (key, times) => call("KV/Put", field(1, key) + `\x18${lease(times)}\x28\x01`),
    isTouched: async (key, times, by) => (await record(key)).slice(-4, -2) === by.lease(times),
  };
}

async function briefly(client, work) {
  try {
    return await work(client);
  } finally {
    client.close();
  }
}
const store = ({ product, ports }, node) =>
  product === "etcd"
    ? etcd(ports[node % 3])
    : redis(ports[product === "Redis" ? 0 : node % 3], product === "Redis");
const elsewhere = async (tier, node, work) =>
  briefly(
    await (tier.product === "Redis" ? redis(tier.ports[1 + (node % 2)]) : store(tier, node + 1)),
    work,
  );
const stays = (tier, backend, line, more) => async () => {
  for (const port of tier.ports)
    expect((await briefly(web(port, more), (client) => client.get("/", line))).backend, backend);
  tier.backends.add(backend);
};

// A client with sessions that the node `writer` has stored; it takes them in turn.
async function withSessions(tier, node, writer, step) {
  const sessions = range(KEYS_EACH).map(() => ({
      key: `sess:${newId()}`,
      value: newValue(),
      times: 0,
    })),
    client = await store(tier, node);
  await briefly(await store(tier, writer), async (first) => {
    for (const { key, value } of sessions) await first.set(key, value);
  });
  await client.grant?.();
  if (step === read) for (const session of [...sessions, ...sessions]) await read(client, session); // They are in use already.
  let turn = 0;
  return [client, () => step(client, sessions[turn++ % KEYS_EACH])];
}
const read = async (client, { key, value }) => expect(await client.get(key), value);
const write = (tier, node) => async (client, session) => {
  await client.set(session.key, (session.value = newValue()));
  return () => elsewhere(tier, node, (other) => read(other, session));
};

// A client of the first `tier.keys` sessions of `filled.py`, each always at the same node.
// They come at random; if there are few, each comes once before that.
function withKnown(tier, node, step) {
  const client = store(tier, node),
    share = Math.floor(tier.keys / 3);
  return [
    client,
    () => {
      const turn = tier.turns[node]++,
        place = share < 4000 && turn < share ? turn : crypto.randomInt(share),
        hash = crypto.createHash("md5").update(`${3 * place + node}`);
      return step(client, `sess:${hash.digest("hex")}`);
    },
  ];
}

async function subscribe(tier) {
  const underWay = new Map(),
    heard =
      (port) =>
      ([, , text]) => {
        const message = underWay.get(text);
        if (!message?.lacking.delete(port))
          tier.wrong.push("a message that was not sent, or came twice");
        else if (!message.lacking.size) (underWay.delete(text), message.done());
      };
  for (const port of tier.ports)
    await connection(port, reply, { unasked: heard(port) })(command("SUBSCRIBE", "room"));
  return (text) =>
    new Promise((done) => underWay.set(text, { lacking: new Set(tier.ports), done }));
}

// Each kind makes one client of a node: its connection, and its step. A step may return a check, which runs after the measurement.
const KINDS = {
  header: (tier, node, client = web(tier.ports[node])) => [
    client,
    async () => {
      const line = `${tier.keys ? "X-Session" : "X-Agent"}: ${newId()}`;
      return stays(tier, (await client.get("/", line)).backend, line);
    },
  ],
  address: (tier, node) => [
    null,
    async () => {
      const from = { localAddress: newAddress() },
        line = "Connection: close";
      return stays(
        tier,
        (await briefly(web(tier.ports[node], from), (client) => client.get("/", line))).backend,
        line,
        from,
      );
    },
  ],
  cookie: (tier, node, client = web(tier.ports[node])) => [
    client,
    async () => {
      const { backend, text } = await client.get("/login", "Accept-Language: en");
      return stays(tier, backend, `Cookie: ${/JSESSIONID=\w+/.exec(text)[0]}`);
    },
  ],
  read: (tier, node) => withSessions(tier, node, node, read),
  foreign: (tier, node) => withSessions(tier, node, node + 1, read),
  touch: (tier, node) =>
    withSessions(tier, node, node, async (client, session) => {
      await client.touch(session.key, ++session.times);
      return () =>
        elsewhere(tier, node, async (other) => {
          (expect(await other.isTouched(session.key, session.times, client), true),
            await read(other, session));
        });
    }),
  write: (tier, node) => withSessions(tier, node, node, write(tier, node)),
  readKnown: (tier, node) =>
    withKnown(tier, node, async (client, key) =>
      expect((await client.get(key)).includes(key), true),
    ),
  writeKnown: (tier, node) =>
    withKnown(tier, node, async (client, key) => {
      await client.set(key, (key + newValue()).slice(0, 300), 86400);
    }),
  async create(tier, node) {
    const client = await store(tier, node);
    return [client, () => write(tier, node)(client, { key: `sess:${newId()}` })];
  },
  async publish(tier, node) {
    const arrival = await (tier.arrival ??= subscribe(tier)),
      client = await store(tier, node);
    return [
      client,
      async () => {
        const text = newValue().slice(0, 200);
        await Promise.all([arrival(text), client.one("PUBLISH", "room", text)]);
      },
    ];
  },
};

// `count` steps: `rate` a second at random moments, or else as fast as all clients can.
async function run(tier, count, rate) {
  const times = [],
    begun = performance.now(),
    idle = [...tier.clients],
    all = [];
  async function timed([, step]) {
    const start = performance.now();
    try {
      const check = await step();
      if (times.push(performance.now() - start) % Math.ceil(count / CHECKED) === 0 && check)
        tier.checks.push(check);
    } catch (error) {
      tier.wrong.push(error.message);
    }
    progress++;
  }
  let left = count;
  if (rate)
    for (const at of range(count)
      .map(() => begun + (1000 * Math.random() * count) / rate)
      .sort((a, b) => a - b)) {
      while (at > performance.now() || !idle.length)
        await sleep(Math.max(1, at - performance.now()));
      const client = idle.shift();
      all.push(timed(client).then(() => idle.push(client)));
    }
  else
    all.push(
      ...idle.map(async (client) => {
        while (left-- > 0) await timed(client);
      }),
    );
  await Promise.all(all);
  return { times: times.slice(0, 5000), seconds: (performance.now() - begun) / 1000 };
}

const tiers = {};
const JOBS = {
  async open(name, { kind, clients, ports, keys }) {
    tiers[name]?.clients.forEach(([client]) => client?.close());
    const tier = (tiers[name] = {
      product: name.split(" ")[0],
      keys: keys?.[name],
      turns: [0, 0, 0],
      ports: ports[name],
      wrong: [],
      checks: [],
      backends: new Set(),
    });
    tier.clients = [await KINDS[kind](tier, 0)];
    tier.clients.push(
      ...(await Promise.all(range(clients - 1).map((each) => KINDS[kind](tier, (each + 1) % 3)))),
    );
  },
  run: (name, { count, rate }) => run(tiers[name], count, rate),
  // One step after the other, with pauses, until `unwatch`, which returns the longest time.
  watch(name) {
    const tier = tiers[name];
    tier.isWatched = true;
    tier.worst = (async () => {
      let worst = 0;
      for (; tier.isWatched; await sleep(50)) worst = Math.max(worst, ...(await run(tier, 1)).times);
      return worst;
    })();
  },
  unwatch: (name) => ((tiers[name].isWatched = false), tiers[name].worst),
  async check(name) {
    const { checks, wrong, backends } = tiers[name],
      every = Math.ceil(checks.length / CHECKED);
    for (const check of checks.splice(0).filter((_, place) => place % every === 0))
      await check().catch((error) => wrong.push(error.message));
    if (backends.size === 1) wrong.push("all sessions have the same backend");
    return wrong.splice(0);
  },
};

let progress = 0,
  seen = -1,
  jobs = 0;
setInterval(() => {
  if (jobs && seen === progress) throw new Error("an answer does not come");
  seen = progress;
}, 90000).unref();
readline
  .createInterface({ input: process.stdin })
  .on("close", () => process.exit())
  .on("line", async (line) => {
    const job = JSON.parse(line);
    progress++;
    jobs++;
    console.log(
      JSON.stringify(await Promise.all(job.tiers.map((name) => JOBS[job.job](name, job)))),
    );
    jobs--;
  });
