// A sync server of tldraw at PORT. Every two seconds, and at SIGTERM, it saves the rooms that have
// changed, and drops those without editors.
import http from "node:http";
import { InMemorySyncStorage, TLSocketRoom } from "@tldraw/sync-core";
import { WebSocketServer } from "ws";
import { load, save } from "./store.mjs";

const copies = new Map();

function open(name) {
  const { body, version } = load(name);
  const storage = new InMemorySyncStorage(body ? { snapshot: JSON.parse(body) } : {});
  const room = new TLSocketRoom({ storage });
  return { room, storage, version, savedClock: storage.getClock(), sockets: 0 };
}

function saveAll() {
  for (const [name, copy] of copies) {
    const isSaved =
      copy.savedClock === copy.storage.getClock() ||
      save(name, JSON.stringify(copy.storage.getSnapshot()), copy.version++);
    copy.savedClock = copy.storage.getClock();
    if (!isSaved || !copy.sockets) {
      copy.room.close();
      copies.delete(name);
    }
  }
}

const server = http.createServer((request, response) => response.end());
new WebSocketServer({ server }).on("connection", (socket, request) => {
  const url = new URL(request.url, "http://localhost");
  const name = url.pathname.replace("/connect/", "");
  const copy = copies.get(name) ?? open(name);
  copies.set(name, copy);
  copy.sockets++;
  socket.on("close", () => copy.sockets--).on("error", () => {});
  copy.room.handleSocketConnect({ sessionId: url.searchParams.get("sessionId"), socket });
});
server.listen(process.env.PORT, "127.0.0.1");
setInterval(saveAll, 2000);
process.on("SIGTERM", () => {
  saveAll();
  process.exit();
});
