// Editors of Yjs documents, with the provider of y-websocket, which reconnects by itself.
// Arguments: the port for commands, the number of documents, and the TLS ports of the nodes.
// `/join` adds an editor to each document, and `/edit` lets every editor write. Each response
// counts the editors without a connection, and the documents in which somebody lacks an edit.
import http from "node:http";
import tls from "node:tls";
import WebSocket from "ws";
import { WebsocketProvider } from "y-websocket";
import * as Y from "yjs";

const [port, count, ...nodes] = process.argv.slice(2).map(Number);
const documents = Array.from({ length: count }, () => ({ editors: [], edits: 0 }));
const secure = { servername: "rooms.test", secureContext: tls.createSecureContext() };
process.setMaxListeners(0); // Each provider waits for the exit.

function join({ editors }, number) {
  let turn = number + editors.length;
  // Each attempt goes to the next node, as with several addresses in DNS.
  class AtNextNode extends WebSocket {
    constructor(url) {
      super(url.replace("PORT", nodes[turn++ % nodes.length]), secure);
      this.on("error", () => {}); // Browsers do not throw either.
    }
  }
  editors.push(
    new WebsocketProvider("wss://127.0.0.1:PORT", `document-${number}`, new Y.Doc(), {
      WebSocketPolyfill: AtNextNode,
      params: { user: String(editors.length) },
      disableBc: true, // Otherwise edits would also travel within this process.
    }),
  );
}

function edit(document) {
  for (const { doc } of document.editors) doc.getArray("edits").push([document.edits++]);
}

function isSplit({ editors, edits }) {
  return editors.some(({ doc }) => doc.getArray("edits").length !== edits);
}

http
  .createServer((request, response) => {
    if (request.url === "/join") documents.forEach(join);
    if (request.url === "/edit") documents.forEach(edit);
    const offline = documents.flatMap(({ editors }) => editors).filter(({ synced }) => !synced);
    const split = documents.filter(isSplit);
    response.end(JSON.stringify({ offline: offline.length, split: split.length }));
  })
  .listen(port, "127.0.0.1");
