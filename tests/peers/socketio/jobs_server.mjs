// A server whose jobs and sessions no other server knows: node jobs_server.mjs NAME PORT

import { randomBytes } from "node:crypto";
import compression from "compression";
import express from "express";
import sockjs from "sockjs";

const [name, port] = process.argv.slice(2);
const app = express();
const ids = new Set();
const streams = [];

function newId() {
  const id = randomBytes(16).toString("hex");
  ids.add(id);
  return id;
}
const lookUp = (request, response) => response.sendStatus(ids.has(request.params.id) ? 200 : 404);

// An event stream that has its result once somebody asks for /finish.
app.get("/stream", (request, response) => {
  response.writeHead(200, { "Content-Type": "text/event-stream", "X-Backend": name });
  response.write("data: started\n\n");
  streams.push(response);
});
app.get("/finish", (request, response) => {
  streams.splice(0).forEach((stream) => stream.end("data: result\n\n"));
  response.end();
});

app.use(compression({ threshold: 0 }));
// The paths and responses of WebDriver, and of Gradio's API.
app.post("{/wd/hub}/session", (request, response) => response.json({ value: { sessionId: newId() } }));
app.get("{/wd/hub}/session/:id/title", lookUp);
app.post("/gradio_api/call/:api", (request, response) => response.json({ event_id: newId() }));
app.get("/gradio_api/call/:api/:id", lookUp);

const echo = sockjs.createServer({ log() {} });
echo.on("connection", (session) => session.on("data", () => session.write(name)));
echo.installHandlers(app.listen(Number(port), "127.0.0.1"), { prefix: "/sockjs" });
