// SockJS clients without cookies: node sockjs_clients.mjs PORT COUNT TRANSPORT...
// Each sends five messages in turn. The program prints the servers that have answered each client.

import SockJS from "sockjs-client";

const [port, count, ...transports] = process.argv.slice(2);

const talk = (transport) =>
  new Promise((resolve) => {
    const answers = [];
    const options = { transports: [transport], timeout: 600_000 };
    const socket = new SockJS(`http://127.0.0.1:${port}/sockjs`, null, options);
    socket.onopen = () => socket.send("?");
    socket.onmessage = ({ data }) => (answers.push(data) < 5 ? socket.send("?") : resolve(answers));
    socket.onclose = () => resolve(answers);
  });

const clients = transports.flatMap((each) => Array.from({ length: Number(count) }, () => talk(each)));
process.stdout.write(JSON.stringify(await Promise.all(clients)), () => process.exit());
