// The provider of Hocuspocus, with its own reconnects.
import { HocuspocusProvider } from "@hocuspocus/provider";

export function connect(host, name, { onLoad, onAcknowledge }) {
  const pending = [];
  const url = `wss://${host}/?document=${encodeURIComponent(name)}`;
  const provider = new HocuspocusProvider({ url, name, onSynced: onLoad });
  provider.on("unsyncedChanges", ({ number }) => {
    if (number === 0) pending.splice(0).forEach(onAcknowledge);
  });
  const edits = provider.document.getArray("edits");
  return {
    edit(text) {
      edits.push([text]);
      pending.push(text);
    },
    text: () => edits.toArray().join(),
    close: () => provider.destroy(),
  };
}
