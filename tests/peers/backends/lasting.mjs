// A backend for connections that last. Run as `node lasting.mjs PORT [TLS_PORT CERT KEY]`.
//
//   /chat              a WebSocket that sends each short message back
//   /events            an event stream that counts
//   /download?bytes=N  N bytes of a pattern
//   /private           200 on a connection that has logged in by NTLM, else 401
//   anything else      200

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";

const [port, tlsPort, cert, key] = process.argv.slice(2);
const PATTERN = Buffer.from(Array.from({ length: 251 * 256 }, (_, at) => at % 251));
const EVENT_MS = 250;

function download(response, left) {
  response.writeHead(200, { "Content-Length": left });
  const pump = () => {
    while (left > 0) {
      const part = PATTERN.subarray(0, Math.min(left, PATTERN.length));
      left -= part.length;
      if (!response.write(part)) return response.once("drain", pump);
    }
    response.end();
  };
  pump();
}

function answer(request, response) {
  const url = new URL(request.url, "http://backend");
  if (url.pathname === "/events") {
    let number = 0;
    response.writeHead(200, { "Content-Type": "text/event-stream", "X-Accel-Buffering": "no" });
    const timer = setInterval(() => response.write(`data: ${number++}\n\n`), EVENT_MS);
    response.on("close", () => clearInterval(timer));
  } else if (url.pathname === "/download") {
    download(response, Number(url.searchParams.get("bytes")));
  } else if (url.pathname === "/private") {
    request.socket.isLoggedIn ||= request.headers.authorization?.startsWith("NTLM ");
    if (!request.socket.isLoggedIn) response.writeHead(401, { "WWW-Authenticate": "NTLM" });
    response.end("private");
  } else {
    response.end("ok");
  }
}

function chat(request, socket) {
  const accept = createHash("sha1")
    .update(`${request.headers["sec-websocket-key"]}258EAFA5-E914-47DA-95CA-C5AB0DC85B11`)
    .digest("base64");
  socket.write(
    "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n" +
      `Sec-WebSocket-Accept: ${accept}\r\n\r\n`,
  );
  let heard = Buffer.alloc(0);
  socket.on("error", () => {}).on("end", () => socket.end());
  socket.on("data", (chunk) => {
    heard = Buffer.concat([heard, chunk]);
    while (heard.length >= 6 && heard.length >= 6 + (heard[1] & 127)) {
      const size = heard[1] & 127;
      const text = heard.subarray(6, 6 + size).map((byte, at) => byte ^ heard[2 + (at % 4)]);
      socket.write(Buffer.concat([Buffer.from([heard[0], size]), text]));
      if (heard[0] === 0x88) return socket.end();
      heard = heard.subarray(6 + size);
    }
  });
}

function serve(server, at) {
  server.keepAliveTimeout = server.requestTimeout = server.headersTimeout = 0;
  server.on("request", answer).on("upgrade", chat).listen(Number(at), "127.0.0.1", 4096);
}

if (tlsPort) serve(https.createServer({ cert: readFileSync(cert), key: readFileSync(key) }), tlsPort);
serve(http.createServer(), port);
