// A Hocuspocus server at PORT, with its default delays for saving.
import { Server } from "@hocuspocus/server";
import * as Y from "yjs";
import { load, save } from "./store.mjs";

new Server({
  address: "127.0.0.1",
  port: Number(process.env.PORT),
  async onLoadDocument({ documentName, document }) {
    const { body } = load(documentName);
    if (body) Y.applyUpdate(document, body);
  },
  async onStoreDocument({ documentName, document }) {
    save(documentName, Y.encodeStateAsUpdate(document));
  },
}).listen();
