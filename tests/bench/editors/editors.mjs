// The editors of all documents. Arguments: the application, the port for commands, the number of
// documents, and the TLS ports of the nodes. A request for `/NAME/ARGUMENT` runs one of `commands`.
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

const EDIT_INTERVAL_MS = 400;
const [application, port, count, ...nodes] = process.argv.slice(2);
const { connect, exportsOf } = await import(`./${application}_client.mjs`);
let rooms = [];
let serial = 0;
let settledFrom = 0;

const nextNode = (room) => `localhost:${nodes[room.turn++ % nodes.length]}`;
const isSettled = (editor) => editor.acknowledgedAt > settledFrom;
const lacks = (text, edits) => edits.some((edit) => !text.includes(edit));

// Visits the rooms in a random order, and counts those for which `visit` returns true.
async function inEachRoom(visit) {
  const visits = rooms.map((room) => sleep(1000 * Math.random(), room).then(visit));
  return (await Promise.all(visits)).filter(Boolean).length;
}

// To save CPU, only a room's first editor keeps typing. The others edit once for each `settle`.
function join(room) {
  const isFirst = room.editors.length === 0;
  function type() {
    if (isFirst || !isSettled(editor)) editor.edit(`<${serial++}>`);
  }
  const editor = connect(nextNode(room), room.name, {
    onLoad() {
      if (editor.timer) room.hasReconnected = true;
      editor.timer ??= setInterval(type, EDIT_INTERVAL_MS);
    },
    onAcknowledge(edit) {
      const now = performance.now();
      room.edits.push(edit);
      if (isFirst) room.pause = Math.max(room.pause, now - (editor.acknowledgedAt ?? now));
      editor.acknowledgedAt = now;
    },
  });
  room.editors.push(editor);
}

function leave(room) {
  for (const editor of room.editors.splice(0)) {
    clearInterval(editor.timer);
    editor.close();
  }
}

async function hasLostEdits(room) {
  const { promise, resolve } = Promise.withResolvers();
  const reader = connect(nextNode(room), room.name, { onLoad: resolve, onAcknowledge() {} });
  await promise;
  const text = reader.text();
  reader.close();
  return lacks(text, room.edits);
}

async function hasStaleExport(room) {
  const edits = [...room.edits];
  return (await exportsOf(nextNode(room), room.name)).some((text) => lacks(text, edits));
}

const commands = {
  create(prefix) {
    // A path and a query spell these names differently.
    rooms = Array.from({ length: Number(count) }, (_, turn) => {
      return { name: `${prefix}-${serial++}-Ü+x`, turn, editors: [], edits: [], pause: 0 };
    });
  },
  join: () => inEachRoom(join),
  leave: () => inEachRoom(leave),
  forget: () => rooms.forEach((room) => (room.edits = [])),
  resetPauses: () => rooms.forEach((room) => (room.pause = 0)),
  stale: () => inEachRoom(hasStaleExport),
  // Waits until every editor has had another edit acknowledged.
  async settle() {
    settledFrom = performance.now();
    const editors = rooms.flatMap((room) => room.editors);
    while (!editors.every(isSettled)) await sleep(100);
  },
  report: async () => ({
    edits: rooms.flatMap((room) => room.edits).length,
    lost: await inEachRoom(hasLostEdits),
    pauses_s: rooms.filter((room) => room.hasReconnected).map((room) => room.pause / 1000),
    others_s: rooms.filter((room) => !room.hasReconnected).map((room) => room.pause / 1000),
  }),
};

http
  .createServer(async (request, response) => {
    const [, name, argument] = request.url.split("/");
    response.end(JSON.stringify((await commands[name](argument)) ?? null));
  })
  .listen(port, "127.0.0.1");
