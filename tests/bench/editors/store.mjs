// The servers' common store: the SQLite file STORE. A document whose name begins with
// "conditional" is saved by the statement CONDITIONAL_SAVE; for the others, the last save wins.
import { DatabaseSync } from "node:sqlite";

const database = new DatabaseSync(process.env.STORE);
database.exec("PRAGMA busy_timeout = 60000; PRAGMA synchronous = OFF");

export function load(name) {
  database.prepare("INSERT OR IGNORE INTO documents VALUES (?, NULL, 0)").run(name);
  return database.prepare("SELECT body, version FROM documents WHERE name = ?").get(name);
}

// Returns whether the store took the document.
export function save(name, body, version) {
  const { changes } = name.startsWith("conditional")
    ? database.prepare(process.env.CONDITIONAL_SAVE).run({ name, body, version })
    : database.prepare("UPDATE documents SET body = ? WHERE name = ?").run(body, name);
  return changes === 1;
}
