// An editor of a pad, which connects as Etherpad's page does: it polls, then opens a WebSocket.
// Unlike the page, it loads the whole pad again after a reconnect. An edit inserts at the start.
import { io } from "socket.io-client";

export function connect(host, padId, { onLoad, onAcknowledge }) {
  const options = { query: { padId }, reconnectionAttempts: 5, forceNew: true };
  const socket = io(`https://${host}`, options);
  const token = `t.${crypto.randomUUID().replaceAll("-", "")}`;
  const send = (message) => socket.emit("message", { component: "pad", ...message });
  let loaded, revision, length, pending;
  socket.on("connect", () => send({ type: "CLIENT_READY", padId, token }));
  socket.on("disconnect", () => (loaded = pending = undefined));
  socket.on("message", ({ type, data }) => {
    if (type === "CLIENT_VARS") {
      loaded = data.collab_client_vars.initialAttributedText.text;
      revision = data.collab_client_vars.rev;
      length = loaded.length;
      onLoad();
    } else if (data?.type === "NEW_CHANGES") {
      const [, before, added] = data.changeset.match(/^Z:(\w+)>(\w+)/);
      revision = data.newRev;
      length = parseInt(before, 36) + parseInt(added, 36);
    } else if (data?.type === "ACCEPT_COMMIT") {
      revision = data.newRev;
      length += pending.length;
      onAcknowledge(pending);
      pending = undefined;
    } else if (!type) {
      socket.disconnect().connect(); // The page would ask its user to reconnect.
    }
  });
  return {
    edit(text) {
      if (!loaded || pending) return;
      pending = text;
      const added = text.length.toString(36);
      const changeset = `Z:${length.toString(36)}>${added}+${added}$${text}`;
      const apool = { numToAttrib: {}, nextNum: 0 };
      const data = { type: "USER_CHANGES", baseRev: revision, changeset, apool };
      send({ type: "COLLABROOM", data });
    },
    text: () => loaded,
    close: () => socket.close(),
  };
}

// Returns the pad's text by an export and by the API.
export async function exportsOf(host, name) {
  const query = new URLSearchParams({ padID: name, apikey: process.env.API_KEY });
  const texts = [];
  for (const path of [`/p/${name}/export/txt`, `/api/1/getText?${query}`]) {
    const response = await fetch(`https://${host}${path}`);
    if (!response.ok) console.error(response.status, path);
    texts.push(await response.text());
  }
  return texts;
}
