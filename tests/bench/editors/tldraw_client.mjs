// The sync client of tldraw, with its own reconnects. An edit adds a bookmark's asset.
import { atom } from "@tldraw/state";
import { Store } from "@tldraw/store";
import { ClientWebSocketAdapter, TLSyncClient } from "@tldraw/sync-core";
import { AssetRecordType, createTLSchema } from "@tldraw/tlschema";

// The parts of a browser that the client needs.
globalThis.window = Object.assign(new EventTarget(), { devicePixelRatio: 1 });
globalThis.document = new EventTarget();
globalThis.requestAnimationFrame = (callback) => setTimeout(callback, 16);
globalThis.cancelAnimationFrame = clearTimeout;

const schema = createTLSchema();
const props = { title: "", description: "", image: "", favicon: "", src: null };
const bookmark = { type: "bookmark", props };

export function connect(host, name, { onLoad, onAcknowledge }) {
  const url = `wss://${host}/connect/${encodeURIComponent(name)}?sessionId=${crypto.randomUUID()}`;
  const socket = new ClientWebSocketAdapter(() => url);
  const store = new Store({ schema, props: { defaultName: "" } });
  const pushes = new Map();
  const send = socket.sendMessage.bind(socket);
  socket.sendMessage = (message) => {
    if (message.type === "push") pushes.set(message.clientClock, Object.keys(message.diff ?? {}));
    send(message);
  };
  socket.onReceiveMessage((message) => {
    for (const { type, action, clientClock } of message.data ?? [message]) {
      if (type !== "push_result" || action === "discard") continue;
      pushes.get(clientClock).forEach(onAcknowledge);
    }
  });
  const client = new TLSyncClient({
    store,
    socket,
    presence: atom("presence", null),
    presenceMode: atom("mode", "full"),
    onLoad() {},
    onAfterConnect: onLoad,
    onSyncError(reason) {
      throw new Error(reason);
    },
  });
  return {
    edit: (text) => store.put([AssetRecordType.create({ id: `asset:${text}`, ...bookmark })]),
    text: () => Object.keys(store.serialize()).join(),
    close() {
      client.close();
      socket.close();
    },
  };
}
