// A Socket.IO server with the Redis adapter, and one client of that server.
//
// Started as `node ticker.mjs NAME redis://…`. From SIGUSR2 until the next one, the server broadcasts
// twenty numbered ticks a second. The output has a line for each tick that is sent or that the client
// gets, and for each connection to Redis that ends.

import http from "node:http";
import { createAdapter } from "@socket.io/redis-adapter";
import { Redis } from "ioredis";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";

const [name, url] = process.argv.slice(2);
const publisher = new Redis(url);
const subscriber = publisher.duplicate();
for (const client of [publisher, subscriber]) {
  client.on("error", console.error).on("close", () => console.log("disconnected"));
}

const server = http.createServer().listen(0, "127.0.0.1");
const io = new Server(server, { adapter: createAdapter(publisher, subscriber) });
server.on("listening", () => {
  connect(`http://127.0.0.1:${server.address().port}`, { transports: ["websocket"] })
    .on("connect", () => console.log("ready"))
    .on("tick", (tick) => console.log(`got ${tick}`));
});

let isTicking = false;
let count = 0;
process.on("SIGUSR2", () => {
  isTicking = !isTicking;
  if (!isTicking) console.log("stopped");
});
setInterval(() => {
  if (!isTicking) return;
  console.log(`sent ${name}:${++count}`);
  io.emit("tick", `${name}:${count}`);
}, 50);
